password: ENC[AES256_GCM,data:5dLudzVFRg==,iv:YwK2qQbFKyR4K2XuMXrE563XkBT1A0pL9zt6+Gt1MK4=,tag:1lrw2BRRIZPo+RaLffLIUA==,type:str]
user: ENC[AES256_GCM,data:9ZGR,iv:iq9jrX9FKpLgFOtMV89xztPxQfL0FcWVpFvp76PMgPM=,tag:GqAjwb8TNIr7CECjj3I4Ng==,type:str]
port: ENC[AES256_GCM,data:DDp9CA==,iv:x2MdDNPIUlAEkvp1WixYvxTkMG7UKvs7MLuKjFWHKi0=,tag:GBUk5C1l0oJ9bZ+/v9+WWw==,type:int]
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBkVXlaYUVuTlNmalhjUVFr
            SGRQdWRwUDFhcE5iWlplVDZLWFJaRjRjSDBjCk9NVFo2aVBjTWh6NzRaQTl6bnNU
            cURQSHl0QWdQRDRJVnA4Q2JyRWlydjAKLS0tIGJEZWRjNmwxRUMwM0tKNzdhVEQr
            SUhrWDJMaE5wa1ZNbzZyV1F5YXgvMlEKahf9q24RO+OoZK9p3pqdH/ZpThu14BLR
            tLC1nOOVnZsjGWoqFAmv3fzGlV5SKrwBXu0+YXS+52q6XAGf373Xww==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1uq0f700ecd8tq6u6erpy04g68jjyfs3het6pxcpytnq532a80erq0avyym
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSB3NW8zSVBDUlVmN2FmOUl1
            WEFlT3BzL01HTVRSc2wxWDdydjNPRUYySW5RCnZZWXcwdzZpNE1hUDN5NFk2QVU2
            SzRMRDIzU0l6ZHhGUlFoK2liZTBXclEKLS0tIDdSNEU3S09KT21oVlJvTlJQSDlC
            bHNKWVY4VXRDRFJYbTlZV1I5Q1d3ME0KbFRRE/ZHJHl/sJhy9Mzl+V70JdboaALi
            msuzw69op6alZno5SKLjbihCCkIjbTbbhB1HmozcQpU9v8OF8FCS8g==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    lastmodified: "2026-12-26T11:14:22Z"
    mac: ENC[AES256_GCM,data:8tXOP/OE+/VcyVjrGAzt1xaDGXyQZO3JFCqXAYRiyccKQIvKgRQWNLx8bFZe3I8RFQMewRkzeZfHnQ7dU6voSGDLTv0fSwU+0WKxbSHFXtsFvSAXOsbrYmZ+5WdmmN5twaq3ca09MF6aXjXsnR6Ss6nP0OLR/1T7nYd0rVLXXb0=,iv:cuVjZgefnkqPOTreoTJdWYuPmc3/T6KXb9TobMZ4e2A=,tag:SMaXQgkWziTWbfVZZF1fyQ==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
