/*
 * Test program for the C library.
 *
 *   creader dump PATH...  prints the content of each segment in hexadecimal
 *   creader get PATH      prints the results of all kinds of reads of the key "key" after each input line
 *   creader expiry PATH   prints which keys of expiry_test.go each kind of read finds
 *   creader fork PATH     does the same, and then again in a child process whose clock is a day ahead
 *   creader renewed PATH  gets "key" in three ways, and waits for an input line whenever the library reads the clock
 *   creader bank PATH     checks the bank of concurrent_test.go in several threads, until there is a key "end"
 *   creader count PATH    checks in several threads that the value of the key "count" never decreases, until there is a
 *                         key "end"
 */
#define _GNU_SOURCE

#include "raftable.h"

#include <errno.h>
#include <inttypes.h>
#include <pthread.h>
#include <sched.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static void print_hex(const char *s)
{
	for (; *s != '\0'; s++)
		printf("%02x", (unsigned char)*s);
}

/* Prints a key and its value, and whether a get returns the same. */
static void print_pair(const char *key, const char *value, void *arg)
{
	char *got = rtable_get(arg, key);

	print_hex(key);
	printf("=");
	print_hex(value);
	if (got == NULL || strcmp(got, value) != 0)
		printf(" but get differs");
	free(got);
	printf("\n");
}

static void dump(const char *path)
{
	rtable_t *t = rtable_open(path);
	if (t == NULL) {
		printf("open: %s\n", strerror(errno));
		return;
	}
	printf("revision %" PRIu64 "\n", rtable_revision(t));
	rtable_every(t, print_pair, t);
	if (rtable_get(t, "no such key") != NULL)
		printf("found a key that is not there\n");
	rtable_close(t);
}

static int get(const char *path)
{
	rtable_t *t = rtable_open(path);
	char buf[200];
	while (t != NULL && getchar() != EOF) {
		char *value = rtable_get(t, "key");
		printf("%s", value != NULL ? value : errno == EAGAIN ? "loading" : "missing");
		rtable_t *picture = rtable_picture(t);
		printf(" %d %d\n", rtable_get_into(t, "key", buf, sizeof buf, NULL) != RTABLE_UNREADABLE, picture != NULL);
		fflush(stdout);
		rtable_close(picture);
		free(value);
	}
	return t == NULL;
}

static void count_key(const char *key, const char *value, void *count)
{
	(void)key, (void)value;
	++*(int *)count;
}

/* Prints the keys that all kinds of gets find, and the number of keys in a list. */
static void print_found(rtable_t *t)
{
	static const char *const keys[] = {"expired", "later", "permanent"};
	rtable_t *picture = rtable_picture(t);
	for (int i = 0; i < 3; i++) {
		char buf[10], *value = rtable_get(t, keys[i]);
		bool missing = value == NULL && errno == 0;
		int code = missing ? RTABLE_NOT_FOUND : RTABLE_OK;
		if (rtable_get_into(t, keys[i], buf, sizeof buf, NULL) != code || rtable_get_into(picture, keys[i], buf, sizeof buf, NULL) != code)
			printf("the gets differ: ");
		if (!missing)
			printf("%s ", keys[i]);
		free(value);
	}
	int count = 0;
	rtable_every(t, count_key, &count);
	printf("%d\n", count);
	fflush(stdout);
	rtable_close(picture);
}

static int expiry(const char *path, bool forks)
{
	rtable_t *t = rtable_open(path);
	if (t == NULL)
		return 2;
	print_found(t);
	if (!forks)
		return 0;

	const int new_time = 0x80; /* CLONE_NEWTIME */
	FILE *offsets = unshare(new_time) == 0 ? fopen("/proc/self/timens_offsets", "w") : NULL;
	if (offsets == NULL || fputs("monotonic 86400 0\n", offsets) < 0 || fclose(offsets) != 0)
		return 2;
	if (fork() == 0)
		print_found(t);
	else
		wait(NULL);
	return 0;
}

#ifdef SLOW_CLOCK
/* Replaces the function of the C library. It is as if the thread were suspended for a day before each call. */
int clock_gettime(clockid_t clock, struct timespec *ts)
{
	static int days;
	puts("clock");
	fflush(stdout);
	getchar();
	int result = syscall(SYS_clock_gettime, clock, ts);
	ts->tv_sec += 86400 * ++days;
	return result;
}
#endif

static int renewed(const char *path)
{
	rtable_t *t = rtable_open(path);
	if (t == NULL)
		return 2;
	char buf[10];
	bool got = rtable_get(t, "key") != NULL;
	bool got_into = rtable_get_into(t, "key", buf, sizeof buf, NULL) == RTABLE_OK;
	printf("%d %d %d\n", got, got_into, rtable_get(rtable_picture(t), "key") != NULL);
	return 0;
}

static uint32_t crc32(const char *s)
{
	uint32_t crc = 0xffffffff;
	for (; *s != '\0'; s++) {
		crc ^= (unsigned char)*s;
		for (int bit = 0; bit < 8; bit++)
			crc = crc >> 1 ^ (crc & 1 ? 0xedb88320 : 0);
	}
	return ~crc;
}

static bool torn(const char *value)
{
	char *rest;
	return strtoul(value, &rest, 16) != crc32(rest + 1);
}

struct sum {
	rtable_t *picture;
	uint64_t amount;
	bool wrong;
};

static void add(const char *key, const char *value, void *arg)
{
	struct sum *s = arg;
	char *got = rtable_get(s->picture, key);
	s->wrong |= got == NULL || strcmp(got, value) != 0 || torn(value);
	s->amount += strtoull(value + 9, NULL, 10);
	free(got);
}

static void *check(void *arg)
{
	rtable_t *t = arg;
	uint64_t last = 0, rounds = 0;
	char buf[200], key[] = "account/00";
	for (; rtable_get_into(t, "end", buf, sizeof buf, NULL) == RTABLE_NOT_FOUND; rounds++) {
		key[9] = '0' + rounds % 10;
		if (rtable_get_into(t, key, buf, sizeof buf, NULL) == RTABLE_OK && torn(buf)) {
			printf("torn value %s\n", buf);
			exit(1);
		}
		uint64_t revision = rtable_revision(t);
		struct sum s = {.picture = rtable_picture(t)};
		if (revision < last || rtable_revision(s.picture) < revision) {
			printf("revision %" PRIu64 " after %" PRIu64 "\n", revision, last);
			exit(1);
		}
		last = revision;
		rtable_every(s.picture, add, &s);
		rtable_close(s.picture);
		if (s.wrong || s.amount != 1000000) {
			printf("sum %" PRIu64 ", wrong %d\n", s.amount, s.wrong);
			exit(1);
		}
		if (rounds % 50 == 0)
			rtable_wait(t, revision, 100);
	}
	return rounds > 0 ? arg : NULL;
}

static void *check_count(void *arg)
{
	rtable_t *t = arg;
	uint64_t last = 0, seen = 0, rounds = 0;
	char buf[200];
	for (; rtable_get_into(t, "end", buf, sizeof buf, NULL) == RTABLE_NOT_FOUND; rounds++) {
		uint64_t revision = rtable_revision(t);
		int code = rtable_get_into(t, "count", buf, sizeof buf, NULL);
		uint64_t count = code == RTABLE_OK ? strtoull(buf, NULL, 10) : 0;
		if (revision < last || count < seen) {
			printf("revision %" PRIu64 " after %" PRIu64 ", count %" PRIu64 " after %" PRIu64 "\n", revision, last, count, seen);
			exit(1);
		}
		last = revision;
		seen = count;
		if (rounds % 1000 == 0)
			rtable_wait(t, revision, 10);
	}
	return rounds > 0 ? arg : NULL;
}

static int threads(const char *path, void *(*check)(void *))
{
	enum { THREADS = 4 };
	pthread_t all[THREADS];
	rtable_t *t = rtable_open(path);
	if (t == NULL)
		return 2;
	puts("open");
	fflush(stdout);
	for (int i = 0; i < THREADS; i++)
		if (pthread_create(&all[i], NULL, check, t) != 0)
			return 2;
	int result = 0;
	for (int i = 0; i < THREADS; i++) {
		void *done;
		pthread_join(all[i], &done);
		result |= done == NULL;
	}
	rtable_close(t);
	return result;
}

int main(int argc, char **argv)
{
	alarm(argc > 3 ? atoi(argv[3]) : 120); /* must not outlive an aborted test */
	if (argc > 2 && strcmp(argv[1], "bank") == 0)
		return threads(argv[2], check);
	if (argc > 2 && strcmp(argv[1], "count") == 0)
		return threads(argv[2], check_count);
	if (argc > 2 && strcmp(argv[1], "get") == 0)
		return get(argv[2]);
	if (argc > 2 && (strcmp(argv[1], "expiry") == 0 || strcmp(argv[1], "fork") == 0))
		return expiry(argv[2], strcmp(argv[1], "fork") == 0);
	if (argc > 2 && strcmp(argv[1], "renewed") == 0)
		return renewed(argv[2]);
	for (int i = 2; i < argc; i++)
		dump(argv[i]);
	return 0;
}
