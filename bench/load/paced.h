/* The open loop of load.c (`--rate`): requests are due at a fixed pace, in turn on each connection, whatever the server
 * does. A connection pipelines all that is due, as far as TCP takes it. Latency counts from when a request was due.
 *
 * Each connection writes its own keys in a cycle. A value begins with the request's number on its connection (8 hex
 * digits, lowest first) and PACED_MARK, so that the report's `acknowledged` can be compared with the stored values.
 * At the end the connections are reset, like those of clients that give up.
 */

#define PACED_MARK '#'
#define SEND_BUFFER_BYTES 65536 /* so that little of what counts as sent is still on this side */

static int64_t paced_begin_ns;
static uint64_t *acknowledged; /* for each key: 1 + the number of its last acknowledged write, or 0 */
static uint64_t offered, handed_over;

static uint64_t paced_key(const struct connection *c, uint64_t number) {
    return number % (want.keys / want.connections) * want.connections + c->index;
}

static void send_due(struct connection *c) {
    uint64_t due = (offered + want.connections - 1 - c->index) / want.connections;
    while (c->out_done == c->out_length) {
        handed_over += c->built - c->flushed;
        c->flushed = c->built;
        if (c->built == due)
            return;
        c->out_length = c->out_done = 0;
        for (int i = 0; i < want.pipeline && c->built < due; i++) {
            sent = c->built++;
            c->out_length += mode->build(c->out + c->out_length, paced_key(c, sent));
        }
        flush_out(c);
    }
}

static void take_paced_replies(struct connection *c) {
    const char *at = c->in, *end = c->in + c->in_length, *next;
    int64_t now = now_ns();
    for (; at < end && (next = mode->reply(c, at, end)); at = next, c->replied++, finished++) {
        if (!c->failed) {
            acknowledged[paced_key(c, c->replied)] = c->replied + 1;
            if (measuring)
                record(now - paced_begin_ns - (int64_t)((c->replied * want.connections + c->index) * 1e9 / want.rate));
        }
        c->failed = 0;
    }
    c->in_length = end - at;
    memmove(c->in, at, c->in_length);
}

static void report_paced(void) {
    printf("\"offered\": %llu, \"sent\": %llu, \"acknowledged\": [", (unsigned long long)offered,
           (unsigned long long)handed_over);
    for (uint64_t key = 0; key < want.keys; key++)
        printf("%s%llu", key ? "," : "", (unsigned long long)acknowledged[key]);
    printf("], ");
}

static void run_paced(int poll_fd, struct connection *all) {
    struct epoll_event events[256];
    struct linger reset = {1, 0};
    int buffer_bytes = SEND_BUFFER_BYTES;
    acknowledged = calloc(want.keys, sizeof *acknowledged);
    value[8] = PACED_MARK;
    for (int i = 0; i < want.connections; i++) {
        all[i].index = i;
        setsockopt(all[i].fd, SOL_SOCKET, SO_SNDBUF, &buffer_bytes, sizeof buffer_bytes);
        setsockopt(all[i].fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    }
    paced_begin_ns = now_ns();
    int64_t now, begin = paced_begin_ns + (int64_t)(want.warm_up * 1e9), end = begin + (int64_t)(want.seconds * 1e9);
    double cpu_before = cpu_seconds();
    while ((now = now_ns()) < end) {
        if (!measuring && now >= begin) {
            measuring = 1;
            begin = now;
            cpu_before = cpu_seconds();
        }
        offered = (uint64_t)((now - paced_begin_ns) / 1e9 * want.rate);
        for (int i = 0; i < want.connections; i++)
            send_due(&all[i]);
        int count = epoll_wait(poll_fd, events, 256, 1);
        for (int i = 0; i < count; i++) {
            flush_out(events[i].data.ptr);
            if (events[i].events & ~EPOLLOUT)
                receive(events[i].data.ptr, take_paced_replies);
        }
    }
    printf("{");
    report_paced();
    report((now - begin) / 1e9, 0, cpu_seconds() - cpu_before);
}
