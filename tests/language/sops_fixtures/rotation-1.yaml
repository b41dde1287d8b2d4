api:
    key: ENC[AES256_GCM,data:Lf5LswQzjmxlJhxLuZky8IKR,iv:FZKJZTKKVoVGeIhgpr3YKv5IidASFpJ/BXzIgqeXgjU=,tag:WIOKRhvHvmPJkF6B7kK58g==,type:str]
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSAxcS91MVdpTHBmWG01aDI2
            RHdINTVHSUsyUnlOOGlMK3E2WTRtQUtxakVJCnJsNksvR3paWUFwcjdTRUlaVDNk
            c1JlRHQ1YlprdjBVb1gzTzdUREVRdWMKLS0tIFpabHJENUpVS3dnWi9SZUxEQUpW
            R2p0eUVmN1pOUGNoNkV0YzVaZlN4T0kKEr8wPxO0SNxWRVRLnF8uW1r9M+pj55gW
            KtKw996c53PmdWdtPgxhlwmJreOkXniWmu3WFtrDNDEQke5pMO7esQ==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    lastmodified: "2026-12-26T11:14:24Z"
    mac: ENC[AES256_GCM,data:JB9hdjmDlntVSmXaPFlNSyI2ritxuk9DecuL6rWQLd7r136aOkuwFNsE69cWkd7oiCcoOuDVH2AYimeiD3snowMZN5JtyDnqMyYtzdu6pPaD2j/bw6PD4F+hMlG5PzwsSjjG7V8EoYcr//sewfOQ78/HGmunQDF8Nzf6/Mk8qts=,iv:rSAsDasNw3OsrTetpF2cYfthaLFYVSElX+QJFPvV2FI=,tag:qhKSvYoI+nWRzY9eHfENSg==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
