"""The gRPC protocol of RocketMQ 5 clients, served on the remoting port."""
