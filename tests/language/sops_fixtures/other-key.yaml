password: ENC[AES256_GCM,data:5cxtIKs5qQ==,iv:l16+clnfvBlEONSwIOgeSvRzkuJMTCEGA33BHQXEVDo=,tag:FzB3UnK/mX3jhZAHvP7fmw==,type:str]
user: ENC[AES256_GCM,data:HgSo,iv:WFXOb/V4FDETUjORt4f8qi4PmZ9Xf+U5gEQz+FLdk7Y=,tag:HCWz+RjjuSeSjPT3vwwPTg==,type:str]
port: ENC[AES256_GCM,data:9zHaNg==,iv:lCIgkYw/nblwvyMA0RXvGd3HCQyeuwQKT07UEAaQTRM=,tag:ACQHsDGkagbaXpX3ss8RIQ==,type:int]
sops:
    age:
        - enc: |
            -----BEGIN AGE ENCRYPTED FILE-----
            YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBQU2dDM0lyWkRld3RHaEt5
            ckNNeE51T0orQmRpcFBYSkdkc2lUOHp6b1Q0CmRVWHFZVnhJSElkM3RHMnR4dzA1
            bGRUSzlYQ3ltWmY4aVEwc0dpUHBKa2MKLS0tIFllcmdRUDV4Z0krNHorZWJoMlM1
            WDdmdWlEb0JrQlpQbDlueE15Vzhqb0EKmHLSK1FjxlGA/v2ygmLsb418fZyqoKPo
            kJis9ncYtgEpn/ks+Tg0kmolbxy5wmGdppgpNdOg7PNvQF4ItoQC/Q==
            -----END AGE ENCRYPTED FILE-----
          recipient: age1uq0f700ecd8tq6u6erpy04g68jjyfs3het6pxcpytnq532a80erq0avyym
    lastmodified: "2026-12-26T11:14:23Z"
    mac: ENC[AES256_GCM,data:EJ4CoFzIjBT01j+oyJ13A52riZjVpf4GFjm464dw3K6CnlgoPzmDB7UiLwnD/IeFjJtdZNqhsKCnO1Vbtngxs4vuPwIZ29/RmjXsaVXZ5tr710Oz54yvAkA68H4X6N7lfn272XzbQ07NVHliJcFSJMtDvPxa5oyqYyWCknPGdLI=,iv:+udX/5jMzczfYMrCo4KPSu8dRAsJfaeNde5bzVLlhKg=,tag:e8S5m+w9BjJ/fabwnMzPAw==,type:str]
    unencrypted_suffix: _unencrypted
    version: 3.13.1
