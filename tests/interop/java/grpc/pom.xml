<?xml version="1.0" encoding="UTF-8"?>
<!-- RocketMQ 5's own Java client, which speaks gRPC, as one jar. tests/interop/drivers.py copies it and runs Grpc.java. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>trimq.interop</groupId>
  <artifactId>grpc</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-client-java</artifactId>
      <version>5.2.2</version>
    </dependency>
  </dependencies>
</project>
