<?xml version="1.0" encoding="UTF-8"?>
<!-- The Spring Boot starter for RocketMQ 5's gRPC client. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>trimq.interop</groupId>
  <artifactId>spring5</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-v5-client-spring-boot-starter</artifactId>
      <version>2.3.1</version>
    </dependency>
  </dependencies>
</project>
