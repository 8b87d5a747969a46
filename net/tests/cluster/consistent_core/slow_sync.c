/* For LD_PRELOAD: fsync and fdatasync take SLOW_SYNC_MS while the file named by SLOW_SYNC_FILE exists. They skip the real disk, which may be slow too. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <unistd.h>

int fsync(int fd) {
    const char *file = getenv("SLOW_SYNC_FILE");
    if (file && access(file, F_OK) == 0) usleep(1000 * atoi(getenv("SLOW_SYNC_MS")));
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }
