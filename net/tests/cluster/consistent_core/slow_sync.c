/* For LD_PRELOAD: delays fsync and fdatasync by 100 ms while the file named by SLOW_SYNC_FILE exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    const char *file = getenv("SLOW_SYNC_FILE");
    if (file && access(file, F_OK) == 0) usleep(100000);
    return (int)syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
