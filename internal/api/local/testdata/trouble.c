/* Uses the library in difficult ways: forks and closes all files, and cancels threads at arbitrary points. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <raftable.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

static rtable_t *table;

/* A daemon opens a file, which gets the file descriptor of its parent's connection. The library must not use it. */
static int daemon_sets(void)
{
	char name[] = "/tmp/trouble-XXXXXX", text[16] = "";
	for (int fd = 3; fd < 100; fd++)
		close(fd);
	int log = mkstemp(name);
	unlink(name);
	if (rtable_set(table, "daemon", "set", 0) != RTABLE_OK)
		return 1;
	if (write(log, "hello", 5) != 5 || pread(log, text, sizeof text, 0) != 5 || strcmp(text, "hello") != 0)
		return 2;
	rtable_close(table);
	return write(log, "hello", 5) != 5;
}

static void *read_on(void *none)
{
	char value[8];
	for (;;) {
		rtable_get_into(table, "key", value, sizeof value, NULL);
		pthread_testcancel();
	}
	return none;
}

int main(int argc, char **argv)
{
	char *large = calloc(1, 20001), key[16];
	int status = argc > 1 ? 0 : 1;
	alarm(120); /* ends the test if a thread waits for a canceled one */
	if ((table = rtable_open(argv[1])) == NULL || rtable_set(table, "key", "value", 0) != RTABLE_OK)
		return 3;
	if (fork() == 0)
		_exit(daemon_sets());
	wait(&status);
	memset(large, 'x', 20000);
	for (int i = 0; i < 300; i++) { /* the table has many generations meanwhile */
		pthread_t reader;
		pthread_create(&reader, NULL, read_on, NULL);
		snprintf(key, sizeof key, "%d", i % 20);
		rtable_set(table, key, large, 0);
		pthread_cancel(reader);
		pthread_join(reader, NULL);
	}
	rtable_close(table);
	free(large);
	printf("%d\n", status);
	return 0;
}
