FROM eclipse-temurin:25-jre
WORKDIR /app
COPY application.properties ./
EXPOSE 8080
CMD ["/usr/local/java/bin/java", "-XX:TieredStopAtLevel=1", "-jar", "/usr/local/shop.jar"]
