/* Acts like a power cut: data that is not on the disk yet is lost. Given a directory, it shuts down
 * the file system. Given a loop device, it shrinks that to one sector, so that all writes fail.
 * tools.rs builds and runs it. */
#include <fcntl.h>
#include <linux/loop.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/ioctl.h>

#define SHUTDOWN _IOR('X', 125, uint32_t) /* EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN */

static int cut(int fd)
{
    uint32_t without_flush = 2; /* EXT4_GOING_FLAGS_NOLOGFLUSH, and the same for XFS */
    struct loop_info64 loop;

    if (ioctl(fd, LOOP_GET_STATUS64, &loop) != 0)
        return ioctl(fd, SHUTDOWN, &without_flush);
    loop.lo_sizelimit = 512;
    return ioctl(fd, LOOP_SET_STATUS64, &loop);
}

int main(int count, char **words)
{
    int fd = count == 2 ? open(words[1], O_RDONLY) : -1;

    if (fd < 0 || cut(fd) != 0) {
        perror(count == 2 ? words[1] : "usage: power_cut DIRECTORY|DEVICE");
        return 1;
    }
    return 0;
}
