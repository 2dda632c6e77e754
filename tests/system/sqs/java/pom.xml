<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>test</groupId>
  <artifactId>sqs</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.awspring.cloud</groupId><artifactId>spring-cloud-aws-starter-sns</artifactId><version>4.1.0</version>
    </dependency>
    <dependency>
      <groupId>io.awspring.cloud</groupId><artifactId>spring-cloud-aws-starter-sqs</artifactId><version>4.1.0</version>
    </dependency>
    <dependency>
      <groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-jackson</artifactId><version>4.2.1</version>
    </dependency>
  </dependencies>
</project>
