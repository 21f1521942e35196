FROM busybox:1.37
ARG VERSION=1
RUN mkdir /www && echo "Hello from version $VERSION" >/www/index.html
CMD ["httpd", "-f", "-v", "-p", "8080", "-h", "/www"]
