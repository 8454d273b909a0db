/*
 * The table of a raftproxy node, for programs in C.
 *
 * Reads use the node's shared memory: without a lock, a connection or a system call, they take some tens of
 * nanoseconds. Writes go to the node over its local socket, and return when they have been applied on this node. All
 * strings are UTF-8.
 *
 * Reads omit expired values. A program that has another monotonic clock than the node, or no /proc, sees them until
 * they are deleted.
 *
 * A handle can be used by any number of threads at the same time, and by a child process after a fork. (If another
 * thread was in a call during the fork, the child may keep the memory of a replaced table until it closes the handle.)
 * Link with -lraftable.
 */
#ifndef RAFTABLE_H
#define RAFTABLE_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#if defined(__GNUC__)
#define RTABLE_API __attribute__((visibility("default")))
#else
#define RTABLE_API
#endif

/* Return codes. After a failed write, only RTABLE_UNKNOWN means that the write may have been applied, or may be applied later. */
enum {
	RTABLE_OK = 0,
	RTABLE_NOT_FOUND = 1,   /* there is no such key */
	RTABLE_TOO_SMALL = 2,   /* the buffer is too small */
	RTABLE_INVALID = 3,     /* the key or the value is too long, or not valid text */
	RTABLE_FORBIDDEN = 4,   /* this user may not set keys here */
	RTABLE_FULL = 5,        /* the table, a disk or a queue is full */
	RTABLE_UNAVAILABLE = 6, /* the node is not running, or has no leader */
	RTABLE_TIMEOUT = 7,     /* the table has not changed within the timeout */
	RTABLE_NO_MEMORY = 8,   /* out of memory, or too many open files */
	RTABLE_UNKNOWN = 9,     /* the node did not respond to a set in time */
	RTABLE_PENDING = 10,    /* the node has not responded yet */
	RTABLE_UNREADABLE = 11, /* the table can no longer be read; see errno */
	RTABLE_FAILED = 12      /* the function failed and changed nothing; see rtable_field */
};

typedef struct rtable rtable_t;

/*
 * rtable_open opens the segment at a path, which "raftproxy status" prints. On failure it returns NULL and sets errno:
 * EPROTONOSUPPORT if the segment has a different layout version, EBADMSG if the file is damaged or not a segment, and
 * otherwise the error of the system. ENOENT can mean that the node is still loading its table: try again.
 */
RTABLE_API rtable_t *rtable_open(const char *segment_path);

/* rtable_close frees a handle. No call may be using the handle. */
RTABLE_API void rtable_close(rtable_t *);

/*
 * rtable_get returns the value of a key, which the caller must free. If it returns NULL and errno is 0, there is no
 * such key. With any other errno, the table could not be read. EAGAIN means that the node is still loading it.
 */
RTABLE_API char *rtable_get(rtable_t *, const char *key);

/*
 * rtable_get_into copies the value of a key and a terminating zero to buf. Unless len is NULL, it stores the length of
 * the value, without the zero, in *len. If it returns RTABLE_TOO_SMALL, it has set *len but not changed buf.
 */
RTABLE_API int rtable_get_into(rtable_t *, const char *key, char *buf, size_t size, size_t *len);

/*
 * rtable_every calls func for every key, in no particular order. Together, the calls show the table at one point in
 * time. Both strings are valid until func returns.
 */
RTABLE_API int rtable_every(rtable_t *, void (*func)(const char *key, const char *value, void *arg), void *arg);

/*
 * rtable_picture returns a handle that keeps showing the table as it is now. Close it before the handle from which it
 * was created. On failure it returns NULL and sets errno.
 */
RTABLE_API rtable_t *rtable_picture(rtable_t *);

/*
 * rtable_revision returns the revision of the table. Each change increases it, so comparing revisions is a cheap way to
 * detect changes.
 */
RTABLE_API uint64_t rtable_revision(rtable_t *);

/*
 * rtable_wait waits until the table has a higher revision than the given one, or until the timeout has expired. A
 * negative timeout_ms means no limit. It does not notice that the node has stopped or has no leader: call rtable_sync
 * after RTABLE_TIMEOUT, or wait with raftable_changes instead.
 */
RTABLE_API int rtable_wait(rtable_t *, uint64_t revision, int timeout_ms);

/*
 * rtable_age returns the milliseconds since the node's last heartbeat, or -1 if the node was shut down. A node sends
 * two heartbeats per second. Without a running node, the table can still be read, but does not change.
 */
RTABLE_API int64_t rtable_age(rtable_t *);

/*
 * rtable_set sets a key, or deletes it if value is NULL. It returns when the change has been applied on this node,
 * where every later get sees it. With timeout_ms 0, the node's own timeout applies.
 */
RTABLE_API int rtable_set(rtable_t *, const char *key, const char *value, int timeout_ms);

/*
 * rtable_sync waits until this node has all changes that were made through any node before the call. A get after it is
 * linearizable.
 */
RTABLE_API int rtable_sync(rtable_t *, int timeout_ms);

/* rtable_strerror returns the description of a return code. */
RTABLE_API const char *rtable_strerror(int code);

/*
 * Asynchronous sets, for programs with an event loop. rtable_begin sends a set, or acts like rtable_sync if key is
 * NULL. It returns NULL only if there is not enough memory. rtable_fd returns a file descriptor, or -1. Call
 * rtable_result when the descriptor is readable, or if it is -1: the result is RTABLE_PENDING, or the code that
 * rtable_set would return. rtable_field returns a field of the error, by the letter that PostgreSQL uses for it (C, M,
 * D, H), or "". rtable_end frees the call. If the call is still pending, the node may complete it nevertheless.
 */
typedef struct rtable_call rtable_call_t;
RTABLE_API rtable_call_t *rtable_begin(rtable_t *, const char *key, const char *value, int timeout_ms);
RTABLE_API int rtable_fd(const rtable_call_t *);
RTABLE_API int rtable_result(rtable_call_t *);
RTABLE_API const char *rtable_field(const rtable_call_t *, char field);
RTABLE_API void rtable_end(rtable_call_t *);

/*
 * rtable_call calls a function that also exists in SQL: raftable_expiring, raftable_cas, raftable_cas_all,
 * raftable_add, raftable_lease, raftable_lock, raftable_try_lock or raftable_changes. args has the arguments as strings,
 * and count is their number. A NULL argument is an SQL NULL, and so are missing arguments at the end, except for the ttl
 * of raftable_cas. The argument ttl is in seconds, and writes have no argument for the timeout.
 *
 * rtable_call returns when the function has returned, or when the timeout has expired; with timeout_ms 0, the limit
 * of the function or of the node applies. It returns NULL if there is not enough memory.
 *
 * Check rtable_result first. The call contains the rows of the result and the names of their columns, until you free it
 * with rtable_end. rtable_value returns NULL for an SQL NULL.
 *
 * If raftable_changes has found no change in its whole wait, and the node has had no leader for five seconds,
 * rtable_result returns RTABLE_UNAVAILABLE. Other nodes may have changes. Call it again with the same revision.
 *
 * Only one thread at a time may use a call.
 *
 * A call of raftable_lock holds the lock until rtable_end, or until the process exits. If the lock is lost earlier,
 * rtable_result returns RTABLE_UNAVAILABLE. Call it twice a second, and whenever the descriptor from rtable_fd is
 * readable: a suspended node cannot report the loss over the connection. The same applies to raftable_try_lock, unless
 * its value is NULL because the lock has another holder.
 */
RTABLE_API rtable_call_t *rtable_call(rtable_t *, const char *function, const char *const *args, int count, int timeout_ms);
RTABLE_API int rtable_rows(const rtable_call_t *);
RTABLE_API int rtable_columns(const rtable_call_t *);
RTABLE_API const char *rtable_column(const rtable_call_t *, int column);
RTABLE_API const char *rtable_value(const rtable_call_t *, int row, int column);

/*
 * rtable_begin_call is the asynchronous form of rtable_call, and is used like rtable_begin.
 *
 * If lock is not NULL, it must be a call that holds a lock. The new call then belongs to the same holder, and only one
 * such call can run at a time. If it acquires another lock, both locks have the same holder, so that deadlocks are
 * detected. A set (the function raftable, with a key and a value) fails if a lock has been lost. End the new call
 * before the call that holds the lock. If you end the new call while it is pending, the lock is released.
 */
RTABLE_API rtable_call_t *rtable_begin_call(rtable_t *, rtable_call_t *lock, const char *function, const char *const *args, int count,
					    int timeout_ms);

#ifdef __cplusplus
}
#endif

#endif
