/* The server and the client of `bench.service_names`.
 *
 *   round_trip            serve on port 5000; any other request closes the connection
 *   round_trip ADDRESS    print the mean round trip in seconds, and a download's bytes per second
 */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdio.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 5000, QUERIES = 1000, RESPONSE_BYTES = 100, DOWNLOAD_BYTES = 50 << 20 };
enum { QUERY = 'q', DOWNLOAD = 'd' };

static char block[1 << 16];

static double seconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static void respond(int peer) {
    char request = 0;
    while (recv(peer, &request, 1, 0) == 1 && request == QUERY) send(peer, block, RESPONSE_BYTES, 0);
    for (long left = DOWNLOAD_BYTES; request == DOWNLOAD && left > 0; left -= sizeof block)
        if (send(peer, block, sizeof block, 0) != sizeof block) return;
}

static int measure(int peer) {
    char request = QUERY;
    double started = seconds();
    for (int query = 0; query < QUERIES; query++) {
        send(peer, &request, 1, 0);
        if (recv(peer, block, RESPONSE_BYTES, MSG_WAITALL) != RESPONSE_BYTES) return 1;
    }
    double queried = seconds();
    long received = 0, count;
    request = DOWNLOAD;
    send(peer, &request, 1, 0);
    while ((count = recv(peer, block, sizeof block, 0)) > 0) received += count;
    printf("%g %g\n", (queried - started) / QUERIES, received / (seconds() - queried));
    return received != DOWNLOAD_BYTES;
}

int main(int argc, char **argv) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    int enabled = 1, sock = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(sock, IPPROTO_TCP, TCP_NODELAY, &enabled, sizeof enabled);
    if (argc > 1) {
        address.sin_addr.s_addr = inet_addr(argv[1]);
        return connect(sock, (struct sockaddr *)&address, sizeof address) || measure(sock);
    }
    signal(SIGPIPE, SIG_IGN);
    if (bind(sock, (struct sockaddr *)&address, sizeof address) || listen(sock, 16)) return 1;
    for (;;) {
        int peer = accept(sock, NULL, NULL);
        respond(peer);
        close(peer);
    }
}
