password: ENC[AES256_GCM,data:Xqjt6ArS0w==,iv:kHUEmjwsafsPxPnBwY0nrTrx8ThyZQc+5VfjyNyat6o=,tag:8BeZckH/k7HGy3KiA6bPmA==,type:str]
user: joe
port: 5432
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBVeFNHa25wR29TWUI4cGsy
            REVDYjNNWmJ5WjI5NEUyT2dsVDNOOWhrUEdzCi9iNjRjbzFoeTVRQkVOeCtqYkhV
            VTY2Sk4wblRYejlTTmZ2MUdSVkc1UTgKLS0tIElNQ05HQ3BLaTgzZURSQXk4Q0Jp
            dEZIQUQrWUxCL3RKWEJmVlZrTGUvM1kKCCDGuIfYYqck/C1SJehFUlgE+PxaCOx8
            qHMP/Hhka6MiDUhsfenqaahbi4TTw3AsnXfM+rXXDgEsg66tc3Fwmg==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    encrypted_regex: ^password$
    lastmodified: "2026-12-26T11:14:22Z"
    mac: ENC[AES256_GCM,data:U6zbr7Kqa+x7aV69RnHHZZtTd2rNQpluoO1+sgmXLjzdsQBatP5CT7pNEATDvmPq5kGpXxHEiLX7XAxLtU0Ax3zpCADe93Nd26QgK9GZGloJsfLDs/6rrmcVqFkYXa2SQ59YAH5GYdNXzW/qWaTJDo5e76ryHDg0Fedug9KqmkM=,iv:QJa+SCqmINkhQGVdgFn9GV6lBU+NAvnfxNCnowDab1g=,tag:bb4LMhey6OnxYri0c2jFEQ==,type:str]
    mac_only_encrypted: true
    version: 3.13.1
