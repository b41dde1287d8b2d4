password: ENC[AES256_GCM,data:eeAf+mgVIg==,iv:crx2EqpIX2Rz9m8viYyCSHWy5bA1JIRPBqQmRqmENrE=,tag:pjtt/9Ielbu21c8S2hZrSQ==,type:str]
user: joe
port: 5432
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSA2ZDBrY2l0Z1dBR292V0px
            MzdHV0N4c296TjVWelhEZHlPVURmUExDSUdJCjRlVnJCSzdwNkhUY3lCay9MODBm
            a214ZERHb0trTEErUERubTc5MlVqaW8KLS0tIDY5ekJsS3N3aTdaMzh4dnI3bzVC
            VGxlUk9Wb2VOMFByQ3Y4cHRNbHhXdlkKynXR2uaIXfKLCvtK2wAnf+8h9pVuzZmJ
            whpizRoqVNIjGBkWEE3PoS+NqC1qj1JwJETIZ0R8k38Wp4dsZyq6tg==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    encrypted_regex: ^password$
    lastmodified: "2026-12-26T11:14:22Z"
    mac: ENC[AES256_GCM,data:6FWImTHvIp+PovCq+u6tUhsbGWoeljqyhJ5P0GYpKzc8EyJHkFx9A3W/e2XxOGKx/w0cTISLH4GEFxPWg01CJG/3Uff2FmgG2yL7YRmwyzVFZ2Wyzcn78qQ6i7/s87/imDV1hgC4iax+KNm7hk8uhIzpRJzZC+3iFZM9PfXLgzw=,iv:OlKJc+5rMfTMPMkBvtqAZCkMTM8EYKsJoVLLMShnZzA=,tag:H2aAcHWEKgqpnOC9RwTEWQ==,type:str]
    version: 3.13.1
