api:
    key: ENC[AES256_GCM,data:rmzNcjjFdqAGHpkhYuGtGZg=,iv:j7U6VhN9ARrueraSnfnLV+rPosA5HUGB/oujtGouBmU=,tag:Rvy6AaC7R8DVwr1ttGToxg==,type:str]
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBCTHpmYTFLdnZ2SHpkYjJZ
            SzdGY085eFZhZEthUXN4b3FYK1l0Z3FWSEFNCmZHSXI1ZnF5b0hOekZDTE5Baldy
            djZpNWRwcElyTHpJTUZRYVUxaUdKZVEKLS0tIHRwK1pzczJXNHVZQVlrSFRYWHlL
            KzZqeGd4NmRqK1l6WHRhclNnN1VOaFEKTRQ6U7QlJ57Zr/nCJLgPaUCMcBUgC7qH
            FIe2Ha8Z13f+CvtVtTkLQamxScRE147zsatgBoWOaERJwV9wi+bCIQ==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    lastmodified: "2026-12-26T11:14:23Z"
    mac: ENC[AES256_GCM,data:fopFrDF8+rUkJ/7cBb2azOrEsi9Ed8b71GJJUjZ70e1Kt7GeXHv3f6gGBUjewW9nZL3ZQ4HrYZXmnh7pfJlXdMExCk9vPpbB02ZwkdOTqmXlCZQGxIn7nXrGwt/AthMOnqeDFvf09C1OlyNg5B1Dqe427fCNiL4KTXyFP+L1PmU=,iv:0R7RF2XJW3FQcen04+o/CMZFEw2TA5d85q042qAjCpU=,tag:6xy3e6kWxifaG9MrrEa6lg==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
