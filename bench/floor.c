/* What the kernel and OpenSSL alone take for a check: floor KIND COUNT INTERVAL PORT SCRIPT
 *
 * It starts checks in steps of 100 ms, has no timeouts, and judges nothing. */
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <openssl/evp.h>
#include <openssl/ssl.h>
#include <signal.h>
#include <spawn.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static struct {
    SSL *tls;
    int asked, size;
} probe[1 << 16];

static char page[1 << 16], *kind;
#define IS(word, text) (!strncmp(word, text, strlen(text)))

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static void go_on(int fd) {
    SSL *tls = probe[fd].tls;
    int large = IS(kind, "digest") || IS(kind, "regex"), n;
    char *request = large ? "GET /large HTTP/1.0\r\n\r\n" : "GET /small HTTP/1.0\r\n\r\n";
    if (!IS(kind, "tcp")) {
        if (!probe[fd].asked) {
            probe[fd].asked = (tls ? SSL_write(tls, request, 23) : write(fd, request, 23)) > 0;
            return;
        }
        if ((n = tls ? SSL_read(tls, page, sizeof page) : read(fd, page, sizeof page)) < 0)
            return;
        if (large && n && (probe[fd].size += n) < 20000)
            return;
    }
    if (IS(kind, "digest"))
        EVP_Digest(page, 20000, (void *)page + 30000, 0, EVP_md5(), 0);
    SSL_free(tls);
    close(fd);
}

int main(int words, char **word) {
    int count = atoi(word[2]), set = epoll_create1(0),
        pings = socket(AF_INET, SOCK_RAW | SOCK_NONBLOCK, IPPROTO_ICMP);
    kind = word[1];
    signal(SIGPIPE, SIG_IGN);
    double gap = atof(word[3]) / count, step = 0.1, due = now(), wake = due;
    SSL_CTX *context = SSL_CTX_new(TLS_client_method());
    epoll_ctl(set, EPOLL_CTL_ADD, pings, &(struct epoll_event){EPOLLIN, {.fd = pings}});
    for (int n = 0;;) {
        for (; due <= wake; due += gap, n = (n + 1) % count) {
            struct sockaddr_in to = {AF_INET, htons(atoi(word[4])), {htonl(0x0a400001 + n)}};
            pid_t child;
            if (IS(kind, "script")) {
                posix_spawn(&child, word[5], 0, 0, word + 5, environ);
                continue;
            }
            if (IS(kind, "ping")) {
                sendto(pings, "\10\0\367\377\0\0\0\0", 8, 0, (void *)&to, sizeof to);
                continue;
            }
            int fd = socket(AF_INET, (IS(kind, "dns") ? SOCK_DGRAM : SOCK_STREAM) | SOCK_NONBLOCK, 0);
            connect(fd, (void *)&to, sizeof to);
            probe[fd] = (typeof(*probe)){IS(kind, "tls") ? SSL_new(context) : 0};
            if (probe[fd].tls) {
                setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, 4);
                SSL_set_fd(probe[fd].tls, fd), SSL_set_connect_state(probe[fd].tls);
            }
            epoll_ctl(set, EPOLL_CTL_ADD, fd,
                      &(struct epoll_event){EPOLLIN | EPOLLOUT | EPOLLET, {.fd = fd}});
        }
        struct epoll_event ready[256];
        for (wake += step; now() < wake;) {
            int found = epoll_pwait2(
                set, ready, 256, &(struct timespec){0, wake > now() ? (wake - now()) * 1e9 + 1000 : 0}, 0);
            for (int i = 0; i < found; i++)
                if (ready[i].data.fd != pings)
                    go_on(ready[i].data.fd);
                else
                    while (read(pings, page, 200) > 0)
                        ;
        }
        while (IS(kind, "script") && waitpid(-1, 0, WNOHANG) > 0)
            ;
    }
}
