/* Prints the privileges that it runs with. The image has plain, setuid and file-capability copies. */
#include <netinet/in.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

static const char *yes(int result) { return result >= 0 ? "yes" : "no"; }

static int bind_low_port(void) {
    struct sockaddr_in address = {AF_INET, htons(80), {htonl(INADDR_LOOPBACK)}, {0}};
    int on = 1, fd = socket(AF_INET, SOCK_STREAM, 0);
    /* Containers on the host network run at the same time. */
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    return bind(fd, (struct sockaddr *)&address, sizeof address);
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    printf("%s.ids=%d:%d\n", argv[1], geteuid(), getegid());
    printf("%s.raw_socket=%s\n", argv[1], yes(socket(AF_INET, SOCK_RAW, IPPROTO_ICMP)));
    printf("%s.ping_socket=%s\n", argv[1], yes(socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP)));
    printf("%s.low_port=%s\n", argv[1], yes(bind_low_port()));
    return 0;
}
