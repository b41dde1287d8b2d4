api:
    key: ENC[AES256_GCM,data:PFYi0MboyBGkFP/9EHlGk6g=,iv:5s7z1nQQLF0E2qSW1RA+6BkTPKfK18rCUfa3G9Oyrw0=,tag:+Tb0qkka9aAjp2SGZbsv6A==,type:str]
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBiK0NqTlc1OFFlSHVyQmhx
            bWl3NzJyUk95OSsycnpDa3pVOFRubTBFbVRrCkJPT2pxWGFPeG01d1FVemUrTkVs
            UVlVRlQ4ZXhEbDFVLy9NNTE4ckMxRVUKLS0tIHFvaEZud2pET0dZcjRUcEQyUHpL
            OUYxRjgvMHAxaHovLzdmWDllRS9iMjQKZfKP/HvIFpVYBDYyowcD+aEB/6JN5Fa7
            E2NMICn2EB1KXBjEsidoP/kmvI5K7EfWxsbplAgy6+Rd9tSvGdn2zw==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    lastmodified: "2026-12-26T11:14:24Z"
    mac: ENC[AES256_GCM,data:xVzn1wne7eWstbLJ0aF3DiFWydlbB9OLwsg0ilG1YbCvwa+kP4pHOIsVY/0ZG05rPffUaLhnJj9quUqS/U+Lj9l9BE+h5/vYEcCLqVrGS8MEDjPz/NYR7pGzTy7sxWfPjSO61GpAYUlrly3I89a1pj0lmX80cgvslEg6nVPyw+0=,iv:TMLWa9pudMa3QViilvOP14ghe7+OtOgrtMJs2miQcr0=,tag:9IHaWvGcLVtqfF+t/TAWYw==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
