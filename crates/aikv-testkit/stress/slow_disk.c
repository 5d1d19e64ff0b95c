/* Preloaded into each server, so that both sides of a comparison get the same disk. An fsync only sleeps, and
 * a snapshot is written at a limited speed. The test changes both through the file $DISK_FILE. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

/* `Disk` in servers.rs. */
static const volatile struct { uint64_t fsync_us, bytes_per_second; } *disk;
static pid_t main_thread;

__attribute__((constructor)) static void map_disk(void) {
    int file = open(getenv("DISK_FILE"), O_RDONLY);
    disk = mmap(NULL, sizeof *disk, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    main_thread = gettid();
}

/* The second name is that of an unfinished Raft snapshot. */
static int is_temporary(const char *path) { return strstr(path, "/temp-") || strstr(path, ".part.rdb"); }

/* Delays only a background thread or a child that writes a temporary file. On a real disk, the page cache
 * absorbs the writes of the main thread. */
static void limit_speed(int file, size_t bytes) {
    static __thread size_t unpaid_bytes;
    uint64_t speed = disk ? disk->bytes_per_second : 0;
    if (speed == 0 || (unpaid_bytes += bytes) < 65536) return;
    char link[32], path[512] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (gettid() != main_thread && readlink(link, path, sizeof path - 1) > 0 && is_temporary(path))
        usleep(unpaid_bytes * 1000000 / speed);
    unpaid_bytes = 0;
}

ssize_t write(int file, const void *data, size_t bytes) {
    limit_speed(file, bytes);
    return syscall(SYS_write, file, data, bytes);
}

/* Redis writes snapshots with fwrite, which does not call the `write` above. */
size_t fwrite(const void *data, size_t size, size_t count, FILE *file) {
    limit_speed(fileno(file), size * count);
    flockfile(file);
    size_t written = fwrite_unlocked(data, size, count, file);
    funlockfile(file);
    return written;
}

int fsync(int file) { usleep(disk->fsync_us); return 0; }
int fdatasync(int file) { return fsync(file); }
int sync_file_range(int file, off64_t offset, off64_t len, unsigned flags) { return 0; }

/* Shows the server the cgroup in $CGROUP_FILE, because creating a real one needs root. */
int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    va_end(rest);
    if (strcmp(path, "/proc/self/cgroup") == 0 && getenv("CGROUP_FILE")) path = getenv("CGROUP_FILE");
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
