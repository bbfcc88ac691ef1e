/* With -DWITH_TLS, every connection of the generator uses TLS. It connects only to servers that the benchmark has
 * started, so it verifies no certificate. These functions behave like send and recv. */

#include <openssl/ssl.h>
#include <signal.h>

/* Run the handshake, while the socket still blocks. */
static void begin_tls(struct connection *c) {
    static SSL_CTX *context;
    if (!context) {
        signal(SIGPIPE, SIG_IGN);
        context = SSL_CTX_new(TLS_client_method());
        SSL_CTX_set_read_ahead(context, 1);
    }
    c->tls = SSL_new(context);
    if (!SSL_set_fd(c->tls, c->fd) || SSL_connect(c->tls) != 1)
        die("the TLS handshake failed");
}

static ssize_t tls_failure(struct connection *c, int result) {
    int error = SSL_get_error(c->tls, result);
    errno = error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE ? EAGAIN : EPROTO;
    return -1;
}

static ssize_t send_some(struct connection *c, const char *from, size_t length) {
    int written = SSL_write(c->tls, from, length);
    return written > 0 ? written : tls_failure(c, written);
}

/* One SSL_read returns one record, so read until the socket is drained or the buffer is full. */
static ssize_t receive_some(struct connection *c, char *to, size_t room) {
    size_t total = 0;
    while (total < room) {
        int got = SSL_read(c->tls, to + total, room - total);
        if (got <= 0)
            return total ? (ssize_t)total : tls_failure(c, got);
        total += got;
    }
    return total;
}
