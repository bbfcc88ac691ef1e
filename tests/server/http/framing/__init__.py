"""The framing of HTTP requests and responses, compared with h11, an independent implementation."""
