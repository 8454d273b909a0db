/*
 * Test program for the C library.
 *
 *   creader dump PATH...  prints the content of each segment in hexadecimal
 *   creader get PATH      prints the results of all kinds of reads of the key "key" after each input line
 *   creader bank PATH     checks the bank of concurrent_test.go in several threads, until there is a key "end"
 *   creader count PATH    checks in several threads that the value of the key "count" never decreases, until there is a
 *                         key "end"
 */
#define _POSIX_C_SOURCE 200809L

#include "raftable.h"

#include <errno.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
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
	for (int i = 2; i < argc; i++)
		dump(argv[i]);
	return 0;
}
