password: ENC[AES256_GCM,data:LIH8taNkGg==,iv:UMzg4aBJ4pOXNnmAUEk2/asF03RQje9zqtxWBZH25KY=,tag:HbkChlWxfRFBMdGgXP8Hag==,type:str]
user: ENC[AES256_GCM,data:Nj3L,iv:NEBb/bfXhh0aCX+o7nhvnwO7+KTD8e6V8OJvxsq9n6M=,tag:w2N9HS5q73NnzgGJB7xpTw==,type:str]
port: ENC[AES256_GCM,data:Cyz4cQ==,iv:ksPtrJ2MxSh/GMlKhcDLRl4MYBf8y5jpnxbRFvbFzt8=,tag:2bcam02ZfrYtKEjw/2pQzA==,type:int]
sops:
    key_groups:
        - age:
            - enc: |
                -----BEGIN AGE ENCRYPTED FILE-----
                YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBjSkUrVXIrZGR0S3ZCWmZM
                Z3JBZXVhTW9IK3Eva1dWc2NISHhxYXA0RkEwCkEyQWNzYmNNWklSWDF3NmttZWdS
                NkZmaDh3MjlZMVRFUTFJaVM3V1p0clEKLS0tIEJ1R0d1SmYxUlVRTUg0dWo3ZHl6
                dlFPOTJHcHJVQ3FwaWo3UTJEWFVLVWcK/KYGWmauyPK/+sDWg1e8sQmakFHok44F
                KBCY4Ygd6qY1lysG6DcAPBkEuvtLQD3xXx4p896SyjOdv+cTnvS28K4=
                -----END AGE ENCRYPTED FILE-----
              recipient: age1uq0f700ecd8tq6u6erpy04g68jjyfs3het6pxcpytnq532a80erq0avyym
          hc_vault: []
        - age:
            - enc: |
                -----BEGIN AGE ENCRYPTED FILE-----
                YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBqOW5EZnVXcWpaRkc1c2wv
                SUFSQllYd1BOT3VYdzhkVWVBcmxwQTl6cjJNCjkzbjRoQmtLSi9BTE5qbndWb0V1
                TE05aDJoRk5nallLdnZmSkNtTVZTVVkKLS0tIERPUmlIc2JUQTkxN0pGWEs5SGYy
                T2FOQm5taWliWFgyWDg2Q1BtaUJoM3MKgiBTmVQrP0VxQH0qn+PS5ZfJJShnM+rN
                lqb9Wwfku1mT7e3J7QhmYXfmN82on8w+VzJo1FnTdeUT/xEOaDsDGME=
                -----END AGE ENCRYPTED FILE-----
              recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
          hc_vault: []
    lastmodified: "2026-12-26T11:14:22Z"
    mac: ENC[AES256_GCM,data:bb8WNkYjFr9vFOw7cZtutkIIEjTnK29fjW1jVbFS0oHJRTBR0R1LPtuEIvWZYLuTPUDYAnr/MSrJxDxM0nDoBRNB9ThPQ4TQH4+DegA9LrTe+4SCcOxskdA2b0F5alj2FdVgEboG6fI18N4RUfuHKZtBrTHvGWWq7EUPGONHGvA=,iv:J1Fl6JdXVeSJIuPqqxuJVHD/oMX1H0lpsw+zpLpyczw=,tag:c5+HwE9Ou+QzjA2Nbh3U7Q==,type:str]
    shamir_threshold: 2
    unencrypted_suffix: _unencrypted
    version: 3.13.1
