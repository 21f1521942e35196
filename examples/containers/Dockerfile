FROM busybox:1.37
RUN mkdir /www
COPY index.html /www/
EXPOSE 80
CMD ["httpd", "-f", "-h", "/www"]
