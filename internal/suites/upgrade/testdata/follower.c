/* Keeps a table open. For each line of input, it prints the value of the key "k", and sets the key "c". */
#include <raftable.h>
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv)
{
	rtable_t *t = argc == 2 ? rtable_open(argv[1]) : NULL;
	if (t == NULL) {
		perror("rtable_open");
		return 1;
	}
	while (getchar() == '\n') {
		char *value = rtable_get(t, "k");
		printf("%s %s\n", value == NULL ? "" : value, rtable_set(t, "c", value, 60000) == RTABLE_OK ? "true" : "false");
		fflush(stdout);
		free(value);
	}
	rtable_close(t);
	return 0;
}
