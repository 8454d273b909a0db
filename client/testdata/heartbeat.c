/* Reads lines with a heartbeat, the wall clock and the time since boot. The first begins a watch, and the others check it. */
#include "segment.h"

#include <inttypes.h>
#include <stdio.h>

int main(void)
{
	struct heartbeat_watch watch = {0};
	int64_t heartbeat, now, uptime;
	int first;
	while (scanf("%d %" SCNd64 " %" SCNd64 " %" SCNd64, &first, &heartbeat, &now, &uptime) == 4) {
		if (first)
			watch = new_heartbeat_watch(heartbeat, now, uptime);
		printf("%" PRId64 "\n", first ? 0 : heartbeat_silence(&watch, heartbeat, now, uptime));
	}
	return 0;
}
