FROM ruby:slim
WORKDIR /app
COPY . .
EXPOSE 3000
CMD ["puma", "--port", "3000", "--threads", "12", "--environment", "production"]
