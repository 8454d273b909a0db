/* Calls the SQL functions. It prints the line of the first failed check, or "done" at the end. */
#include <poll.h>
#include <raftable.h>
#include <stdio.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(holds)                                                                                                                                  \
	do {                                                                                                                                          \
		if (!(holds)) {                                                                                                                       \
			printf("line %d: %s\n", __LINE__, #holds);                                                                                    \
			return 1;                                                                                                                     \
		}                                                                                                                                     \
	} while (0)

static rtable_t *table;

static rtable_call_t *ask(const char *function, const char *a, const char *b, const char *c)
{
	const char *args[] = {a, b, c};
	return rtable_call(table, function, args, 3, 60000);
}

/* Waits until a call has ended, as an event loop does. */
static int result(rtable_call_t *c)
{
	struct pollfd p = {.fd = rtable_fd(c), .events = POLLIN};
	while (rtable_result(c) == RTABLE_PENDING)
		poll(&p, 1, -1);
	return rtable_result(c);
}

static int is(const char *text, const char *expected)
{
	return text != NULL && strcmp(text, expected) == 0;
}

int main(int argc, char **argv)
{
	const char *name = "name", *names[] = {"name", "0"}, *other = "other", *set[] = {"key", "value"};
	setvbuf(stdout, NULL, _IONBF, 0);
	alarm(120);
	CHECK(argc > 1 && (table = rtable_open(argv[1])) != NULL);

	rtable_call_t *c = ask("raftable_cas", "k", NULL, "ä");
	CHECK(rtable_result(c) == RTABLE_OK && rtable_rows(c) == 1 && rtable_columns(c) == 1);
	CHECK(is(rtable_column(c, 0), "raftable_cas") && is(rtable_value(c, 0, 0), "t"));
	CHECK(rtable_value(c, 1, 0) == NULL && rtable_value(c, 0, 1) == NULL && rtable_column(c, -1) == NULL && rtable_fd(c) == -1);
	rtable_end(c);

	c = ask("raftable_changes", NULL, NULL, NULL);
	CHECK(rtable_result(c) == RTABLE_OK && rtable_rows(c) == 2 && rtable_columns(c) == 5 && is(rtable_column(c, 1), "key"));
	CHECK(is(rtable_value(c, 0, 1), "k") && is(rtable_value(c, 0, 2), "ä") && rtable_value(c, 1, 1) == NULL);
	rtable_end(c);

	c = ask("raftable_lease", "k", "mine", NULL);
	CHECK(rtable_result(c) == RTABLE_FAILED && is(rtable_field(c, 'C'), "42809") && rtable_rows(c) == 0 && rtable_value(c, 0, 0) == NULL);
	rtable_end(c);
	c = ask("raftable_expiring", "session", "old", "60");
	CHECK(rtable_result(c) == RTABLE_OK);
	rtable_end(c);
	c = rtable_call(table, "raftable_cas", (const char *[]){"session", "old", "new", NULL}, 4, 0);
	CHECK(rtable_result(c) == RTABLE_FAILED && is(rtable_field(c, 'C'), "22004"));
	rtable_end(c);
	c = rtable_call(table, "raftable_cas", (const char *[]){"session", "old", "new", "60"}, 4, 0);
	CHECK(rtable_result(c) == RTABLE_OK && is(rtable_value(c, 0, 0), "t"));
	rtable_end(c);
	c = ask("raftable_soon", NULL, NULL, NULL);
	CHECK(rtable_result(c) == RTABLE_FAILED && is(rtable_field(c, 'C'), "42883"));
	rtable_end(c);

	const char *nothing = NULL;
	c = rtable_call(table, "raftable_lock", &nothing, 1, 0);
	CHECK(is(rtable_field(c, 'C'), "22004") && is(rtable_field(c, 'M'), "raftable: the name must not be NULL"));
	rtable_end(c);

	rtable_call_t *lock = rtable_call(table, "raftable_lock", &name, 1, 0);
	CHECK(rtable_result(lock) == RTABLE_OK && rtable_value(lock, 0, 0) != NULL && rtable_fd(lock) >= 0);
	c = rtable_call(table, "raftable_lock", names, 2, 0); /* another holder */
	CHECK(rtable_result(c) == RTABLE_FAILED && is(rtable_field(c, 'C'), "55P03"));
	rtable_end(c);
	c = rtable_call(table, "raftable_try_lock", &name, 1, 0);
	CHECK(rtable_result(c) == RTABLE_OK && rtable_rows(c) == 1 && rtable_value(c, 0, 0) == NULL && rtable_fd(c) == -1);
	rtable_end(c);
	c = rtable_begin_call(table, lock, "raftable_lock", names, 2, 0); /* the same */
	CHECK(result(c) == RTABLE_OK && is(rtable_value(c, 0, 0), rtable_value(lock, 0, 0)));
	rtable_end(c);
	c = rtable_begin_call(table, lock, "raftable_lock", &other, 1, 0);
	CHECK(result(c) == RTABLE_OK);
	rtable_end(c);
	c = rtable_begin_call(table, lock, "raftable", set, 2, 0);
	CHECK(result(c) == RTABLE_OK && rtable_result(lock) == RTABLE_OK);
	rtable_end(c);

	/* A child process does not share the lock, and may outlive it. */
	int hold[2];
	CHECK(pipe(hold) == 0);
	pid_t child = fork();
	if (child == 0) {
		char end;
		close(hold[1]);
		_exit(read(hold[0], &end, 1) != 0);
	}
	close(hold[0]);
	rtable_end(lock);
	c = rtable_call(table, "raftable_lock", &other, 1, 60000);
	CHECK(rtable_result(c) == RTABLE_OK);
	close(hold[1]);
	CHECK(waitpid(child, NULL, 0) == child);

	/* A canceled call ends the connection with its lock, because the response is still to come. */
	rtable_end(rtable_begin_call(table, c, "raftable", set, 2, 0));
	CHECK(rtable_result(c) == RTABLE_UNAVAILABLE && rtable_fd(c) == -1 && is(rtable_field(c, 'C'), ""));
	rtable_end(c);

	lock = rtable_call(table, "raftable_lock", &name, 1, 0);
	CHECK(rtable_result(lock) == RTABLE_OK);
	puts("stop the node"); /* the lock is then lost */
	struct pollfd p = {.fd = rtable_fd(lock), .events = POLLIN};
	CHECK(poll(&p, 1, -1) == 1 && rtable_result(lock) == RTABLE_UNAVAILABLE);
	c = rtable_begin_call(table, lock, "raftable", set, 2, 0);
	CHECK(rtable_result(c) == RTABLE_UNAVAILABLE);
	rtable_end(c);
	rtable_end(lock);
	rtable_close(table);
	puts("done");
	return 0;
}
