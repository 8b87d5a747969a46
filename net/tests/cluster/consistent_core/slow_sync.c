/* For LD_PRELOAD: fsync and fdatasync take 100 ms while the file named by SLOW_SYNC_FILE exists. They skip the real disk, which may be slow too. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <unistd.h>

int fsync(int fd) {
    const char *file = getenv("SLOW_SYNC_FILE");
    if (file && access(file, F_OK) == 0) usleep(100000);
    return 0;
}

int fdatasync(int fd) { return fsync(fd); }
