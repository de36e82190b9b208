"""One script of requests for Apache RocketMQ 5.5 and for trimq, and the comparison of their responses."""
