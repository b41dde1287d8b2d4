/* A tiny static HTTP/1.1 server that runs in the containers of the demo and the tests.
 *
 *   /server                serve on $PORT until SIGTERM
 *   /server exit N         exit immediately with code N
 *   /server sleep          sleep and ignore SIGTERM, like a PID 1 without a signal handler
 *   /server eat MIB        fill memory, then sleep
 *   /server get PORT PATH  exit 0 if 127.0.0.1 responds with 200
 *   /server fetch HOST PORT PATH   the same for another host, resolved by the container's DNS
 *   /server read FILE      copy a file to standard output
 *
 * GET /health and /healthz return 200 (500 with FAIL_HEALTH=1), /work takes 20 ms or WORK_MS, /long
 * ten seconds, /end exits, and all other paths return the service, version and allocation. With
 * ONE_AT_A_TIME=1 each request waits for the previous one. Websocket messages are echoed.
 * READY_AFTER_MS delays the start, and EXIT_AFTER_MS exits with EXIT_CODE after that time.
 * LOG_LINES prints that many lines at startup; LOG_EVERY_MS prints LOG_AT_ONCE lines periodically.
 * LOG_SUFFIX is appended to the periodic lines.
 * HOLD_MIB fills that much memory before the start, as a model's weights do.
 * FAIL_PERCENT returns 500 for that share of the requests to other paths.
 * With EXIT_AFTER_REQUESTS, it exits with code 1 after that many requests other than probes.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { REQUEST_BYTES = 64 << 10, IDLE_MS = 120000, QUIET_MS = 100, DRAIN_MS = 9000 };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER, turn = PTHREAD_MUTEX_INITIALIZER;
static int in_flight, stopping, wake[2];

static const char *setting(const char *name, const char *otherwise) {
    const char *value = getenv(name);
    return value && *value ? value : otherwise;
}

static void pause_ms(long ms) {
    struct timespec t = {ms / 1000, ms % 1000 * 1000000};
    nanosleep(&t, NULL);
}

static int count(int change) {
    pthread_mutex_lock(&lock);
    int now = in_flight += change;
    pthread_mutex_unlock(&lock);
    return now;
}

/* Return the size of the request in bytes, 0 if it is incomplete, or -1 if it is too large. */
static long request_length(char *text, long have) {
    text[have] = 0;
    char *end = strstr(text, "\r\n\r\n");
    if (!end) return have >= REQUEST_BYTES - 1 ? -1 : 0;
    long head = end - text + 4, body = 0;
    for (char *line = text; line < end; line = strstr(line, "\r\n") + 2) {
        if (!strncasecmp(line, "content-length:", 15)) body = atol(line + 15);
        if (!strncasecmp(line, "transfer-encoding: chunked", 26)) {
            char *last = strstr(end + 2, "\r\n0\r\n\r\n");
            return last ? last + 7 - text : have >= REQUEST_BYTES - 1 ? -1 : 0;
        }
    }
    if (body < 0 || head + body >= REQUEST_BYTES) return -1;
    return have >= head + body ? head + body : 0;
}

static int send_all(int connection, const char *text, long length) {
    return send(connection, text, length, MSG_NOSIGNAL) == length;
}

static int answer_slowly(int connection) {
    const char *head = "HTTP/1.1 200 OK\r\nContent-Length: 10\r\nConnection: close\r\n\r\n";
    int going = send_all(connection, head, strlen(head));
    for (int sent = 0; going && sent < 10; sent++) {
        pause_ms(1000);
        going = send_all(connection, ".", 1);
    }
    return -1;
}

static int echo(int connection) {
    const char *head = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n"
                       "Connection: Upgrade\r\n\r\n";
    char data[1024];
    long got = send_all(connection, head, strlen(head));
    while (got > 0 && (got = recv(connection, data, sizeof data, 0)) > 0)
        if (!send_all(connection, data, got)) break;
    return -1;
}

/* Increment a counter and return its previous value. tcc has no atomic builtins. */
static long increment(long *counter) {
    pthread_mutex_lock(&lock);
    long previous = (*counter)++;
    pthread_mutex_unlock(&lock);
    return previous;
}

static int answer(int connection, char *request) {
    char method[16] = "", path[1024] = "", body[512], text[1024];
    if (sscanf(request, "%15s %1023s", method, path) != 2) return -1;
    int probe = !strcmp(path, "/health") || !strcmp(path, "/healthz");
    int failing = probe && !strcmp(setting("FAIL_HEALTH", "0"), "1");
    static long served;
    long percent = atol(setting("FAIL_PERCENT", "0"));
    if (!probe && percent) failing = increment(&served) * percent % 100 < percent;
    int closing = stopping || strcasestr(request, "\r\nconnection: close") != NULL;
    if (!strcmp(path, "/end")) _exit(1);
    static long received;
    long limit = atol(setting("EXIT_AFTER_REQUESTS", "0"));
    if (!probe && limit && increment(&received) >= limit) _exit(1);
    if (!strcmp(path, "/long")) return answer_slowly(connection);
    if (strcasestr(request, "\r\nupgrade: websocket")) return echo(connection);
    int in_turn = !strcmp(setting("ONE_AT_A_TIME", "0"), "1");
    if (in_turn) pthread_mutex_lock(&turn);
    if (!strncmp(path, "/work", 5)) pause_ms(atol(setting("WORK_MS", "20")));
    if (in_turn) pthread_mutex_unlock(&turn);
    int size = snprintf(body, sizeof body, "service=%s version=%s alloc=%s\n",
                        setting("MILL_SERVICE", "-"), setting("VERSION", "-"),
                        setting("MILL_ALLOC", "-"));
    int length = snprintf(text, sizeof text,
                          "HTTP/1.1 %s\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n"
                          "Connection: %s\r\n\r\n%s",
                          failing ? "500 Internal Server Error" : "200 OK", size,
                          closing ? "close" : "keep-alive",
                          strcmp(method, "HEAD") ? body : "");
    return send_all(connection, text, length) && !closing ? 0 : -1;
}

static void *serve(void *argument) {
    int connection = (int)(long)argument, on = 1;
    char *buffer = malloc(REQUEST_BYTES);
    long have = 0;
    setsockopt(connection, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    struct pollfd readable = {connection, POLLIN, 0};
    while (buffer && poll(&readable, 1, IDLE_MS) > 0) {
        count(+1);
        long got = recv(connection, buffer + have, REQUEST_BYTES - 1 - have, 0), length = 0;
        if (got > 0) have += got;
        int ended = got <= 0;
        while (!ended && have > 0 && (length = request_length(buffer, have)) != 0) {
            ended = length < 0 || answer(connection, buffer) < 0;
            if (!ended) memmove(buffer, buffer + length, have -= length);
        }
        count(-1);
        if (ended) break;
    }
    free(buffer);
    shutdown(connection, SHUT_WR); /* send the remaining bytes before closing */
    close(connection);
    return NULL;
}

/* Accept connections until shutdown, and then those that were already queued. */
static void *accept_all(void *argument) {
    int listener = (int)(long)argument, connection;
    struct pollfd either[2] = {{listener, POLLIN, 0}, {wake[0], POLLIN, 0}};
    while (poll(either, 2, -1) < 0 || either[0].revents || !stopping) {
        if ((connection = accept4(listener, NULL, NULL, SOCK_CLOEXEC)) < 0) continue;
        pthread_t thread;
        if (pthread_create(&thread, NULL, serve, (void *)(long)connection)) close(connection);
        else pthread_detach(thread);
    }
    close(listener);
    return NULL;
}

static void *exit_later(void *argument) {
    pause_ms((long)argument);
    exit(atoi(setting("EXIT_CODE", "1")));
}

static void *log_on(void *argument) {
    long at_once = atol(setting("LOG_AT_ONCE", "1"));
    for (long tick = 1;; tick++) {
        printf("tick %ld%s\n", tick, setting("LOG_SUFFIX", ""));
        if (tick % at_once == 0) pause_ms((long)argument);
    }
    return NULL;
}

static int listen_on(int port) {
    struct sockaddr_in any = {.sin_family = AF_INET, .sin_port = htons(port)};
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0), on = 1;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(listener, (struct sockaddr *)&any, sizeof any) || listen(listener, 1024)) {
        perror("listen");
        exit(1);
    }
    return listener;
}

static int get(const char *host, const char *port, const char *path) {
    struct addrinfo wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *to;
    if (getaddrinfo(host, port, &wanted, &to)) return 2;
    char text[2048] = "";
    int there = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(there, to->ai_addr, to->ai_addrlen)) return 1;
    int length = snprintf(text, sizeof text, "GET %.1000s HTTP/1.1\r\nHost: %.200s\r\n"
                          "Connection: close\r\n\r\n", path, host);
    if (send(there, text, length, MSG_NOSIGNAL) != length) return 1;
    long got = recv(there, text, sizeof text - 1, MSG_WAITALL);
    return got < 12 || strncmp(text + 9, "200", 3) != 0;
}

static int copy_file(const char *path) {
    char text[4096];
    long got;
    int file = open(path, O_RDONLY);
    while ((got = read(file, text, sizeof text)) > 0)
        if (write(1, text, got) != got) return 1;
    return got < 0;
}

static void eat(long mib) {
    for (; mib > 0; mib--) {
        char *volatile some = malloc(1 << 20);
        if (some) memset(some, 1, 1 << 20);
    }
}

int main(int count_of_words, char **words) {
    const char *mode = count_of_words > 1 ? words[1] : "serve";
    const char *first = count_of_words > 2 ? words[2] : "";
    if (!strcmp(mode, "exit")) return atoi(first);
    if (!strcmp(mode, "eat")) eat(atol(first));
    if (!strcmp(mode, "read")) return copy_file(first);
    if (!strcmp(mode, "get"))
        return get("127.0.0.1", first, count_of_words > 3 ? words[3] : "/");
    if (!strcmp(mode, "fetch") && count_of_words > 4) return get(first, words[3], words[4]);
    while (!strcmp(mode, "sleep") || !strcmp(mode, "eat")) pause();

    sigset_t ends;
    int number;
    pthread_t thread;
    sigemptyset(&ends);
    sigaddset(&ends, SIGTERM);
    sigaddset(&ends, SIGINT);
    pthread_sigmask(SIG_BLOCK, &ends, NULL); /* block from the start, so that no signal is lost */
    const char *service = setting("MILL_SERVICE", "server"), *version = setting("VERSION", "-");
    int port = atoi(setting("PORT", "8080"));
    setvbuf(stdout, NULL, _IOLBF, 0);
    printf("%s %s: serving on port %d\n", service, version, port);
    fprintf(stderr, "%s %s: errors go here\n", service, version);
    for (long line = 1; line <= atol(setting("LOG_LINES", "0")); line++)
        fprintf(line % 2 ? stdout : stderr, "line %ld\n", line);
    if (atol(setting("LOG_EVERY_MS", "0")) > 0)
        pthread_create(&thread, NULL, log_on, (void *)atol(getenv("LOG_EVERY_MS")));
    if (atol(setting("EXIT_AFTER_MS", "0")) > 0)
        pthread_create(&thread, NULL, exit_later, (void *)atol(getenv("EXIT_AFTER_MS")));
    eat(atol(setting("HOLD_MIB", "0")));
    pause_ms(atol(setting("READY_AFTER_MS", "0")));
    int listener = listen_on(port);
    if (pipe(wake)) return 1;
    pthread_create(&thread, NULL, accept_all, (void *)(long)listener);

    sigwait(&ends, &number);
    stopping = 1;
    if (write(wake[1], "", 1) == 1) pthread_join(thread, NULL);
    for (int quiet = 0, spent = 0; quiet < QUIET_MS && spent < DRAIN_MS; spent += 5) {
        quiet = count(0) ? 0 : quiet + 5;
        pause_ms(5);
    }
    return 0;
}
