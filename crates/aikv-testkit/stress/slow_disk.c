/* Preloaded into each server. An fsync only sleeps, for the microseconds in the file $FSYNC_DELAY_FILE, so
 * that both sides of a comparison get the same disk. */
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

static int sleep_instead(void) {
    char text[16] = {0};
    int file = open(getenv("FSYNC_DELAY_FILE"), O_RDONLY | O_CLOEXEC);
    if (file < 0) return 0;
    ssize_t len = read(file, text, sizeof text - 1);
    close(file);
    if (len > 0) usleep(atol(text));
    return 0;
}

int fsync(int file) { return sleep_instead(); }
int fdatasync(int file) { return sleep_instead(); }
int sync_file_range(int file, off_t offset, off_t len, unsigned flags) { return 0; }
