/* Preloaded into a member: see sick_disk.rs, which writes the three numbers of the control file. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { FLUSH_MS, READ_MS, LOSES_UDP };
static const volatile uint32_t *control;
static const char *folder;

__attribute__((constructor)) static void start(void) {
    int file = open(getenv("SICK_CONTROL"), O_RDONLY);
    control = mmap(NULL, 3 * sizeof *control, PROT_READ, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) abort();
    close(file);
    folder = getenv("SICK_FOLDER");
}

static void delay(int file, int kind) {
    if (!control || !control[kind]) return;
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || strncmp(path, folder, strlen(folder))) return;
    for (uint64_t ms = 0; ms < control[kind]; ms += 10) usleep(10000);
}

int fsync(int file) {
    delay(file, FLUSH_MS);
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay(file, FLUSH_MS);
    return syscall(SYS_fdatasync, file);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t at) {
    delay(file, READ_MS);
    return syscall(SYS_pread64, file, to, bytes, at);
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    if (control[LOSES_UDP] && message->msg_name) return message->msg_iov[0].iov_len;
    return syscall(SYS_sendmsg, socket, message, flags);
}
