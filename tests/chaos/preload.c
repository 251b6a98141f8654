/* Injects faults into system calls. tools.rs builds it and preloads it into the members.
 * Each fault has a trigger file, whose path is CHAOS_TRIGGERS with a suffix:
 *
 *   .fail  The next fsync of a log segment fails. The failure deletes the file.
 *   .hang  Each fsync of a log segment waits until the file is deleted.
 *   .dns   Each name lookup takes 3 s. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define PATH_BYTES 4096

static const char *trigger(char *path, const char *suffix)
{
    snprintf(path, PATH_BYTES, "%s.%s", getenv("CHAOS_TRIGGERS"), suffix);
    return path;
}

static int is_segment(int fd)
{
    char link[64], path[PATH_BYTES];
    ssize_t length;

    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    length = readlink(link, path, sizeof path - 1);
    return length >= 4 && memcmp(path + length - 4, ".wal", 4) == 0;
}

static int sync_with(const char *function, int fd)
{
    char path[PATH_BYTES];
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, function);

    if (!is_segment(fd))
        return real(fd);
    while (access(trigger(path, "hang"), F_OK) == 0)
        usleep(10000);
    if (unlink(trigger(path, "fail")) == 0) {
        errno = EIO;
        return -1;
    }
    return real(fd);
}

int fdatasync(int fd)
{
    return sync_with("fdatasync", fd);
}

int fsync(int fd)
{
    return sync_with("fsync", fd);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found)
{
    char path[PATH_BYTES];
    __typeof__(getaddrinfo) *real = (__typeof__(getaddrinfo) *)dlsym(RTLD_NEXT, "getaddrinfo");

    if (access(trigger(path, "dns"), F_OK) == 0)
        sleep(3);
    return real(name, service, hints, found);
}
