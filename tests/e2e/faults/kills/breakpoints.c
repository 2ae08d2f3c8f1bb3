/* Preloaded into an agent. Before and after each call that may change the host, it describes the call on the socket
 * $BREAKPOINTS, and waits until the test closes the connection. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

static struct sockaddr_un test = {.sun_family = AF_UNIX};

__attribute__((constructor)) static void configure(void) {
    strncpy(test.sun_path, getenv("BREAKPOINTS"), sizeof test.sun_path - 1);
    unsetenv("LD_PRELOAD");
}

static void stop(const char *call, const void *argument, size_t length) {
    int saved = errno, connection = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    char byte;
    if (connect(connection, (struct sockaddr *)&test, sizeof test) == 0) {
        sendto(connection, call, strlen(call) + 1, MSG_NOSIGNAL, NULL, 0);
        sendto(connection, argument, length < 1024 ? length : 1024, MSG_NOSIGNAL, NULL, 0);
        shutdown(connection, SHUT_WR);
        while (read(connection, &byte, 1) < 0 && errno == EINTR) {}
    }
    close(connection);
    errno = saved;
}

int rename(const char *from, const char *to) {
    stop("before rename", from, strlen(from));
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int unlink(const char *path) {
    if (access(path, F_OK) == 0) stop("before unlink", path, strlen(path));
    int result = unlinkat(AT_FDCWD, path, 0);
    if (result == 0) stop("after unlink", path, strlen(path));
    return result;
}

/* The most frequent reads of the simulated cluster and of QEMU, at which a stop would only cost time. */
static int only_reads(const void *bytes, size_t length) {
    return memmem(bytes, length, "\"body\":", 7) ? !memmem(bytes, length, "\"Exec\"", 6) : !!memmem(bytes, length, "query-", 6);
}

ssize_t send(int to, const void *bytes, size_t length, int flags) {
    if (only_reads(bytes, length)) return sendto(to, bytes, length, flags, NULL, 0);
    stop("before send", bytes, length);
    ssize_t result = sendto(to, bytes, length, flags, NULL, 0);
    stop("after send", bytes, length);
    return result;
}

ssize_t write(int to, const void *bytes, size_t length) {
    struct stat file;
    /* Single bytes come from signal handlers. */
    if (length > 1 && fstat(to, &file) == 0 && S_ISSOCK(file.st_mode)) return send(to, bytes, length, 0);
    return syscall(SYS_write, to, bytes, length);
}
