// Imitates the limits of a volume through LD_PRELOAD. volumes.rs selects them with macros.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))
#define FAIL(code) (errno = code, -1)

#ifdef NO_CHMOD
int chmod(const char *path, mode_t mode) { return FAIL(EPERM); }
int fchmod(int fd, mode_t mode) { return FAIL(EPERM); }
int fchown(int fd, uid_t user, gid_t group) { return FAIL(EPERM); }
#endif

#ifdef WRITEBACK_ERROR
int sync_file_range(int fd, off64_t offset, off64_t length, unsigned flags) { return FAIL(WRITEBACK_ERROR); }
#endif

#ifdef NO_LINKS
int linkat(int from_dir, const char *from, int to_dir, const char *to, int flags) { return FAIL(EPERM); }
#endif

int statx(int dir, const char *path, int flags, unsigned mask, struct statx *found) {
    int result = REAL(statx)(dir, path, flags, mask, found);
#ifdef PUBLIC_FILES
    if (result == 0) found->stx_mode |= 0044;
#endif
#ifdef UNSTABLE_INODES
    static _Atomic unsigned long next_inode = 1;
    if (result == 0) found->stx_ino = next_inode++;
#endif
    return result;
}

int fcntl(int fd, int command, ...) {
    va_list rest;
    va_start(rest, command);
    void *argument = va_arg(rest, void *);
    va_end(rest);
#ifdef NO_LOCKS
    if (command == F_SETLK || command == F_OFD_SETLK) return FAIL(ENOLCK);
#endif
#ifdef OTHER_HOST
    // As on NFS, the locks on a directory are local.
    struct stat found;
    if (command == F_OFD_GETLK && fstat(fd, &found) == 0 && S_ISDIR(found.st_mode)) {
        ((struct flock *)argument)->l_type = F_UNLCK;
        return 0;
    }
#endif
    return REAL(fcntl)(fd, command, argument);
}

#ifdef FAILING_READS
// The faults last while the working directory has the file `fault`.
static _Atomic int has_new_manifest;

// Fails to read an incr file, apart from its signature.
static int should_fail(int fd, size_t count) {
    char link[32], path[PATH_MAX] = {0};
    sprintf(link, "/proc/self/fd/%d", fd);
    int is_incr = count > 64 && readlink(link, path, PATH_MAX - 1) > 0 && strstr(path, ".incr.aof");
    return is_incr && access("fault", F_OK) == 0;
}

ssize_t read(int fd, void *bytes, size_t count) {
    return should_fail(fd, count) ? FAIL(EIO) : REAL(read)(fd, bytes, count);
}

ssize_t pread64(int fd, void *bytes, size_t count, off64_t offset) {
    return should_fail(fd, count) ? FAIL(EIO) : REAL(pread64)(fd, bytes, count, offset);
}

int rename(const char *from, const char *to) {
    if (strstr(to, ".manifest") && access("fault", F_OK) == 0) has_new_manifest = 1;
    return REAL(rename)(from, to);
}

// Fails to open anything of the AOF once its manifest has been replaced.
int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = va_arg(rest, mode_t);
    va_end(rest);
    if (has_new_manifest && strstr(path, "appendonlydir") && access("fault", F_OK) == 0) return FAIL(ENFILE);
    return REAL(open64)(path, flags, mode);
}
#endif

#ifdef TRACE
// Logs a successful call as `TRACE <thread> <call> <absolute path>`.
static int trace(const char *call, const char *path, int result) {
    char absolute[PATH_MAX];
    if (result >= 0 && realpath(path, absolute)) dprintf(2, "TRACE %d %s %s\n", gettid(), call, absolute);
    return result;
}

static int trace_fd(const char *call, int fd, int result) {
    char path[32];
    sprintf(path, "/proc/self/fd/%d", fd);
    return trace(call, path, result);
}

int mkdir(const char *path, mode_t mode) { return trace("mkdir", path, REAL(mkdir)(path, mode)); }
int rename(const char *from, const char *to) { return trace("rename", to, REAL(rename)(from, to)); }
int unlink(const char *path) { return trace("unlink", path, 0), REAL(unlink)(path); }
int ftruncate64(int fd, off64_t size) { return trace_fd("truncate", fd, REAL(ftruncate64)(fd, size)); }
int fsync(int fd) { return trace_fd("fsync", fd, REAL(fsync)(fd)); }
int fdatasync(int fd) { return trace_fd("fsync", fd, REAL(fdatasync)(fd)); }

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int is_new = flags & O_CREAT && access(path, F_OK) != 0;
    int fd = REAL(open64)(path, flags, va_arg(rest, mode_t));
    va_end(rest);
    return is_new ? trace("create", path, fd) : fd;
}

#ifndef NO_LINKS
int linkat(int from_dir, const char *from, int to_dir, const char *to, int flags) {
    return trace("link", to, REAL(linkat)(from_dir, from, to_dir, to, flags));
}
#endif
#endif
