#ENC[AES256_GCM,data:4e6W5MX28n+MtA==,iv:aWp9xEP/phZQnXmhoYW8Ok0YyeIp2gC1RRAR+bYgdlg=,tag:CWIBKqZJd8+/volgXfJz0w==,type:comment]
db:
    password: ENC[AES256_GCM,data:fz7td+uRXg==,iv:CNn2rZbZ93XurgAs+DEiWQEgemi+t40U3nVoPs0WwDA=,tag:YyD6v4Nf1dEH1IswkNm88g==,type:str] #ENC[AES256_GCM,data:GwYeedj0U9zNxQRWTZm6P3rP,iv:exYbo85b3V9jVK7+j4TPKxnwVT0sE2HFJL6u1itsWqE=,tag:04mby+D5H6ywHck/CVKEfQ==,type:comment]
    port: ENC[AES256_GCM,data:0A+sZg==,iv:lO14LOnVcNm2LenCmm5q+quvutgioAmTyLPoXriCDi0=,tag:PgpqdIZM6EPLBPomJ9dEow==,type:int]
    hex: ENC[AES256_GCM,data:ePc=,iv:VJ9WLplNdhnh6/UIE2lNPjpG92c+8JdDwYHgU9NyPcU=,tag:jXUsrAXM1WbDwvkyz/ZNGA==,type:int]
    quoted: ENC[AES256_GCM,data:/ZrZ,iv:XD8nmEkN2qlWOxLFhOsnaMt/djXRWEe9CkEfPDWf+1U=,tag:M4PBWHDMuQ4RDIlJvjDbOw==,type:str]
    ratio: ENC[AES256_GCM,data:pyNb,iv:xKzORP9eDy1SCGQOxMJEPfWmXtKJGlJy22OrLi6aLKA=,tag:dBoyVY/F3quU4+VCz/QvMQ==,type:float]
    large: ENC[AES256_GCM,data:POCEOeP7hmG9PiH3S9gXXSW6sn0aVA==,iv:0QKZ79FXG5fx/idn5H1zTyw02WjoJ54fjhZq233bA68=,tag:FzassMjSdWF/PC/74WbQdg==,type:float]
    enabled: ENC[AES256_GCM,data:pBibfw==,iv:yyR6458TSNARWN0VPDgYUvU1iFxnReIf6Yv2yT0xANY=,tag:xLLCHbbIerRJRNqPsdoEEw==,type:bool]
    answer: ENC[AES256_GCM,data:YHg=,iv:cLmozAkpozdA80x87Ld8eX2Ojbiha2la3hfFZr3czqk=,tag:5zkIDaEK4INW2ttvvVncFg==,type:str]
    nothing: null
    empty: ""
    day: ENC[AES256_GCM,data:9sp5kyUfBnjDDktS9r43da1TAc4=,iv:0FmQlwgIIXcSg3Q+MC+rKFhhpnjcjCckp8e3qw4mjww=,tag:eVvAJo2GIkH1ZSXyBHhiMg==,type:time]
    binary: ENC[AES256_GCM,data:WwxJ,iv:xLnE20iv4Givapu2AaLr1/wnir3XCHMHGXpsmQwI9j4=,tag:scWpD4aCe1qXwJq24QdLyQ==,type:str]
dotted.name: ENC[AES256_GCM,data:MxoCXE0+dnInJEle,iv:9IPhxBqXjIQNvKuyO56vv+hzeb4f5b50Q4A0KRFyumo=,tag:aXI127TR+bfg7X62s4u7MQ==,type:str]
twice.named: ENC[AES256_GCM,data:hw==,iv:kmO9NocvKRgRfTbPegXKhYOWwjG3j6+C9+mMAyNFKgc=,tag:Ey1ho2HnQalDlDkZRWFONA==,type:str]
twice:
    named: ENC[AES256_GCM,data:lw==,iv:WbOA6wxLVn612AAYvSy/kqNjYHk9vWVRV2IUr0lLueU=,tag:Frw2zQmug/7/RfWY9F7Vmg==,type:str]
pem: ENC[AES256_GCM,data:v6QDdRGn/qsf2Ce21NeWMg93,iv:xLHrOsAUOZ+LTVMlfQJdqh0nAvArRT8ZNX3WnIRZF+I=,tag:6L5w5xgSIHU8BMOKJLLKkQ==,type:str]
hosts:
    - ENC[AES256_GCM,data:5GGVqjO5n9l4eNY711oXA5VCYA0=,iv:ZJ6zoB1MT8H7a0rs0oidQ/5tNgf+JyrNr+j2bWE0sY8=,tag:ViEp/wTtEelg/aZwVYtw8w==,type:comment]
    - ENC[AES256_GCM,data:Kg==,iv:4ZGtiIHpXRF6Vk3w8mia1g62GVnkJYceLPIE3WX8Y2U=,tag:JgRR5J7YkKUxn0+kr9L3uQ==,type:str]
    - name: ENC[AES256_GCM,data:0w==,iv:BrYHJAnx4cAuF7SUh+zpa/tviLDzarGv1h00Ilvc1ow=,tag:BIEk7BHpNKnMHEGzbbgkuQ==,type:str]
    - - ENC[AES256_GCM,data:BA==,iv:IKV01CDa1mqfjW4XRrhvCVjEPDVrjNVTHScrI3dHB+c=,tag:gwo4+nOGKJnHjhqvrSPrDQ==,type:int]
      - ENC[AES256_GCM,data:3w==,iv:ALJtpDGl3r1FrNEOPngoqjV34ODC9K5FUht+U+oiL6o=,tag:8bD31nloBupb69JQ/cBPWg==,type:int]
no_items: []
notes_unencrypted:
    text: "hello \U0001F600"
    quoted: "1.50"
    word: "true"
    ratio: 1.5
    whole: 100
    large: 1e+21
    small: 1e-05
    endless: .inf
    enabled: false
    nothing: null
    day: 2024-01-02T00:00:00Z
    binary: !!binary gIGC
    lines: |
        one
        two
    items:
        # a comment in plain text
        - 1000
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBEd2FqektwZXRDcUU3YkF0
            SHdNdlZ5dTF3Zi8yTTQ0TzJNb0xid2R1TUVBCjZaclEwbmJFcWtuVStMcFluUVJE
            VFFoTnVUNnZTUHZpaEN5eGR0K1NtaGcKLS0tIGprbkhLNEJpRVFyMis1Skt2ZmZy
            TjFtZHNlZ1pDZmc5SG5sYmFVOGdadHMKOuwnUA3RvPeOWQgq7rqi+qYi4xaYcdZY
            nlEFAtJQhY6po2LLpBABtSFpivVI5/T99ScU6YfJ7bKL4iAKTFmEIw==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1uq0f700ecd8tq6u6erpy04g68jjyfs3het6pxcpytnq532a80erq0avyym
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBhR1ArMjJiOUlYOHJ1QzQx
            d3BCTkNRZWJYL0VldkVicC9aWXBsRkh0WXpjClRITXdrTjJQNkJ3VUpUTkJ6RmVN
            OGxOQzZ5WHRVdk9GdkpHQXFKeUJIa1UKLS0tIFFrTmQycENZL3M4MWRSSlJSWUZD
            cmVCUnNzUVZadjF1MDRtMHJDdys1WWsKQrKzNFitLHTNbRT73CdWoo5qcEMb+VW9
            3MIdxyhUoxZtj5ua3OvMirnuMKTzYo0rVut0dfwQHdPDuPRO0yqeFQ==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    lastmodified: "2026-12-26T11:14:22Z"
    mac: ENC[AES256_GCM,data:kgYWVLflqLBSXxeVkz2bSvSnjnw9lWy1zFXWjJFsJPt7W5vLiIjfnUxo470NTKAOWDtIlrif7KECpBb+4BoiANXCHe/X8kLd1AwnEh97bvMkYtLH1jifNzmFK8J9dzJgBE4/Dlh6EIHEmRhJDbOWdCaez70LhJK7Z9g2Q5sqxlA=,iv:M/cBKqva03hYak8s2IHr+vzENQIhQn/e7VHEtGqB1fo=,tag:PxBkSk30+RyjNFD6pDbQzg==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
---
second_document: ENC[AES256_GCM,data:Z7qlTQ==,iv:FjX1p81wwFbfJKtJbVmwaYTYqTSxMGFPsAlFxRI3Jx8=,tag:nj+BtyLdFecc3qBxuwJf7w==,type:str]
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBEd2FqektwZXRDcUU3YkF0
            SHdNdlZ5dTF3Zi8yTTQ0TzJNb0xid2R1TUVBCjZaclEwbmJFcWtuVStMcFluUVJE
            VFFoTnVUNnZTUHZpaEN5eGR0K1NtaGcKLS0tIGprbkhLNEJpRVFyMis1Skt2ZmZy
            TjFtZHNlZ1pDZmc5SG5sYmFVOGdadHMKOuwnUA3RvPeOWQgq7rqi+qYi4xaYcdZY
            nlEFAtJQhY6po2LLpBABtSFpivVI5/T99ScU6YfJ7bKL4iAKTFmEIw==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1uq0f700ecd8tq6u6erpy04g68jjyfs3het6pxcpytnq532a80erq0avyym
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBhR1ArMjJiOUlYOHJ1QzQx
            d3BCTkNRZWJYL0VldkVicC9aWXBsRkh0WXpjClRITXdrTjJQNkJ3VUpUTkJ6RmVN
            OGxOQzZ5WHRVdk9GdkpHQXFKeUJIa1UKLS0tIFFrTmQycENZL3M4MWRSSlJSWUZD
            cmVCUnNzUVZadjF1MDRtMHJDdys1WWsKQrKzNFitLHTNbRT73CdWoo5qcEMb+VW9
            3MIdxyhUoxZtj5ua3OvMirnuMKTzYo0rVut0dfwQHdPDuPRO0yqeFQ==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1tajq8yltf08eh97d0k0cg4umudn4wp4nsdyakmrgjglfyqcwp9aqxur3xm
    lastmodified: "2026-12-26T11:14:22Z"
    mac: ENC[AES256_GCM,data:kgYWVLflqLBSXxeVkz2bSvSnjnw9lWy1zFXWjJFsJPt7W5vLiIjfnUxo470NTKAOWDtIlrif7KECpBb+4BoiANXCHe/X8kLd1AwnEh97bvMkYtLH1jifNzmFK8J9dzJgBE4/Dlh6EIHEmRhJDbOWdCaez70LhJK7Z9g2Q5sqxlA=,iv:M/cBKqva03hYak8s2IHr+vzENQIhQn/e7VHEtGqB1fo=,tag:PxBkSk30+RyjNFD6pDbQzg==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
