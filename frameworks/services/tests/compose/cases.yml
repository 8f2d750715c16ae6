# Compose projects for the comparison with `docker-compose config`; see docs/reference/compose.md.
#
# Each case is a directory of files. Without a compose.yml it gets one service with `env_file: a.env`.
# The environment is H=from-shell, EMPTY= and HOME=/home/user.

env-comments:
  a.env: "# first\n  # indented\nPASS=abc # note\nB=a#b\nC= #x\nD=a\t#t\nE=  a  b  \nF=\"x # y\" # z\nG='x' # z\n"
env-single-quotes:
  a.env: |
    A='a\nb $H ${H}'
    B='it\'s'
    C='back\\'
    D=it's
env-double-quotes:
  a.env: |
    A="a\nb\t\r\a\b\f\v"
    B="\\ \" \$H $$H \\$H \\n"
    C="\x \' \u00e9 \0101 \012 \0777"
    D=a"b"
    E="x" F=2
env-several-lines:
  a.env: "KEY=\"one\ntwo\"\nOTHER='three\n# four\n'\nLAST=1\n"
env-crlf:
  a.env: "A=1\r\nB=\"x\" \r\n\r\nC=\"one\r\ntwo\"\r\nH\r\nD=a # b\r\n"
env-byte-order-mark:
  a.env: "\uFEFFA=1\nB=2"
env-export-and-separators:
  a.env: "export A=1\nexport\tB=2\nexportC=3\nexport=4\nD: 5\nE = 6\nF=a=b:c\na.b-c[0]=7\n1A=8\n"
env-empty-and-inherited:
  a.env: "A=\nB=\"\"\nC= \nH\nEMPTY\nUNSET\n"
env-references:
  a.env: |
    A=${H}
    B=$A/${UNSET:-default}
    H=own
    C=$H
    D=5$ $1 $$ \$H
    E="${A:+set}"
    A=again-$A
    F=$A
env-precedence:
  .env: "FROM_DOTENV=dot\nH=hidden\nBOTH=dot\n"
  a.env: "A=a\nB=a\nC=a\nREMOVED=a\nBOTH=a\nSEES=$FROM_DOTENV $OWN $BOTH\n"
  b.env: "B=b\nC=b\nEARLIER=$A\nFROM_DOTENV\n"
  compose.yml: |
    services:
      app:
        image: x
        env_file: [a.env, b.env]
        environment: [C=own, OWN=own, H, REMOVED, EMPTY, "BLANK="]
env-file-long-form:
  raw.env: "A=\"kept\" # too\nB=$H\n# comment\nH\n"
  compose.yml: |
    services:
      app:
        image: x
        env_file: [{path: raw.env, format: raw}, {path: absent.env, required: "false"}]
env-unclosed-quote:
  a.env: "A=\"open\nB=1\n"
env-space-in-name:
  a.env: "A B=1\n"
env-required-variable:
  a.env: "A=${UNSET:?set it}\n"
env-file-missing: {}
dotenv:
  .env: "\uFEFFexport TAG=1.2 # pinned\r\nPASS=abc # note\r\nURL=\"db://${PASS}@${H}\"\r\nCERT=\"one\ntwo\"\r\nN=3\r\nRAW='$H'\r\n"
  compose.yml: |
    services:
      app:
        image: x:${TAG}
        environment: {PASS: $PASS, URL: "${URL}", CERT: "${CERT}", RAW: "${RAW}", N: null}
        deploy: {replicas: "${N}"}
dotenv-project-and-profiles:
  .env: "COMPOSE_PROJECT_NAME=shop\nCOMPOSE_PROFILES=debug,other\n"
  compose.yml: |
    name: ignored
    services:
      app: {image: x, labels: {project: "${COMPOSE_PROJECT_NAME}"}}
      debug: {image: x, profiles: [debug]}
      tools: {image: x, profiles: [tools]}
interpolation-operators:
  compose.yml: |
    services:
      app:
        image: x
        environment:
          DEFAULT: ${H:-d}|${EMPTY:-d}|${UNSET:-d}|${H-d}|${EMPTY-d}|${UNSET-d}
          ALTERNATIVE: ${H:+a}|${EMPTY:+a}|${UNSET:+a}|${H+a}|${EMPTY+a}|${UNSET+a}
          REQUIRED: ${H:?e}|${EMPTY?e}
          OPERATORS_IN_DEFAULT: ${UNSET:-a:?b} ${UNSET-a:-b}
interpolation-nesting:
  compose.yml: |
    services:
      app:
        image: x
        environment:
          A: ${UNSET:-${EMPTY:-${H}}}!
          B: ${H:-${UNSET:?unused}}
          C: '${UNSET:-{"a":{"b":1}}} z'
          D: ${H:-a}b}
          E: ${UNSET:-{a}
          F: ${UNSET:-$H-x}
interpolation-dollars:
  compose.yml: |
    services:
      app:
        image: x
        environment: [A=$$H $$$H, "B=$${H}", C=5$ $1 $é $-, D=$UNSET., $H=name]
interpolation-required:
  compose.yml: "services: {app: {image: '${EMPTY:?give an image}'}}"
interpolation-unclosed:
  compose.yml: "services: {app: {image: 'x${H'}}"
interpolation-bad-name:
  compose.yml: "services: {app: {image: 'x${1}'}}"
interpolation-bad-operator:
  compose.yml: "services: {app: {image: '${H:=x}'}}"
typed-strings:
  .env: "YES=true\nNO=False\nN=2\nCPUS=0.5\nMEM=1.5g\n"
  compose.yml: |
    services:
      app:
        image: x
        privileged: ${YES}
        read_only: "yes"
        tty: ${NO}
        scale: ${N}
        cpus: ${CPUS}
        mem_limit: ${MEM}
        shm_size: 64mb
        pids_limit: "${N}0"
        ulimits: {nofile: {soft: "${N}", hard: 9}, nproc: "${N}"}
        ports: [{target: "8${N}", published: "${N}000"}]
        volumes: [{type: bind, source: /srv, target: /srv, read_only: "${YES}"}]
        healthcheck: {test: "true", retries: "${N}", disable: "${NO}"}
      quiet:
        image: x
        privileged: ${NO}
        read_only: ${NO}
        healthcheck: {test: "true", disable: "${YES}"}
typed-bad-number:
  compose.yml: "services: {app: {image: x, deploy: {replicas: '${H}'}}}"
typed-bad-flag:
  compose.yml: "services: {app: {image: x, privileged: maybe}}"
typed-bad-shape:
  compose.yml: "services: {app: {image: x, environment: A=1}}"
yaml-scalars:
  compose.yml: |
    services:
      app:
        image: x
        environment: {A: 1.0, B: 1.50, C: yes, D: True, E: 0x10, F: 1e3, G: -7, H: null, I: ""}
        labels: [a, b=c=d]
yaml-merges:
  compose.yml: |
    x-base: &base {image: base, user: base, hostname: base}
    x-middle: &middle {<<: *base, user: middle}
    x-other: &other {<<: {working_dir: /other}, user: other}
    services:
      app: {<<: [*middle, *other], hostname: own}
yaml-crlf:
  compose.yml: "\uFEFFname: shop\r\nservices:\r\n  app:\r\n    image: x\r\n    environment:\r\n      A: |\r\n        one\r\n        two\r\n"
commands:
  compose.yml: |
    services:
      line: {image: x, command: "nginx -g 'daemon off;' a\\ b \"c d\" ''"}
      list: {image: x, entrypoint: [sh, -c], command: ["echo $$HOME && true"]}
      reset: {image: x, entrypoint: "", command: serve}
      folded:
        image: x
        command: |
          serve
            --port 80
command-with-operator:
  compose.yml: "services: {app: {image: x, command: 'migrate \"a;b\" && serve'}}"
command-with-hash:
  compose.yml: "services: {app: {image: x, command: 'serve a#b --color #fff'}}"
command-with-backslashes:
  compose.yml: |
    services:
      app:
        image: x
        command: printf "a\.b \"c\" \\d" 'e\.f' g\.h "i\nj" k\tl
ports:
  compose.yml: |
    services:
      app:
        image: x
        ports: [80, "8081:81/udp", "9000-9001:90-91", "92-93", "0.0.0.0:94:94", "7000-7002:95", "65535:96/TCP", 80]
ports-host-ip:
  compose.yml: |
    services:
      app:
        image: x
        ports:
          - 127.0.0.1:5432:5432
          - 127.0.0.2::53/udp
          - "[::1]:81:81"
          - {target: 82, published: "8082", host_ip: 127.0.0.1, mode: host}
ports-unequal-ranges:
  compose.yml: "services: {app: {image: x, ports: ['80-82:90-91']}}"
resources:
  compose.yml: |
    services:
      old: {image: x, mem_limit: 1g, mem_reservation: 256m, cpus: 2}
      reserved: {image: x, mem_reservation: 1000000000}
      new:
        image: x
        deploy:
          resources:
            limits: {cpus: "1.5", memory: 2G, pids: 50}
            reservations: {cpus: "0.25", memory: 128M, devices: [{capabilities: [gpu], count: 2}]}
health-checks:
  compose.yml: |
    services:
      exec: {image: x, healthcheck: {test: [CMD, pg_isready, -U, a b], interval: 1m30s, timeout: 500ms}}
      shell: {image: x, healthcheck: {test: [CMD-SHELL, "test -f $$FILE"], start_period: 1h, retries: 5}}
      line: {image: x, healthcheck: {test: curl -f localhost || exit 1}}
      none: {image: x, healthcheck: {test: [NONE]}}
health-check-without-kind:
  compose.yml: "services: {app: {image: x, healthcheck: {test: [curl, localhost]}}}"
volumes:
  compose.yml: |
    services:
      app:
        image: x
        volumes:
          - ./a/../html:/html/:ro
          - ~/cache:/cache:rw,z
          - data:/data
          - data:/again:ro
          - /anonymous
          - {type: tmpfs, target: /tmp, tmpfs: {size: 1m}}
          - {type: bind, source: relative, target: /relative}
    volumes: {data: }
volumes-shared:
  compose.yml: |
    services:
      writer: {image: x, volumes: ["files:/out", "old:/old"]}
      reader: {image: x, volumes: ["files:/in:ro"]}
    volumes: {files: {}, old: {external: true, name: legacy}}
volume-undeclared:
  compose.yml: "services: {app: {image: x, volumes: ['data:/data']}}"
secrets-and-configs:
  password.txt: "hunter2\n"
  compose.yml: |
    services:
      app:
        image: x
        secrets: [password, {source: token, target: api-token}, {source: key, target: /etc/key}]
        configs: [settings]
    secrets:
      password: {file: ./password.txt}
      token: {environment: H}
      key: {external: true}
    configs:
      settings: {content: "host=${H}"}
secret-undeclared:
  compose.yml: "services: {app: {image: x, secrets: [password]}}"
networks:
  compose.yml: |
    services:
      db: {image: x, networks: [back], ports: ["5432:5432"]}
      web: {image: x, networks: {back: {}, front: {aliases: [www]}}, ports: ["80:80"], depends_on: [db]}
      host: {image: x, network_mode: host}
      alone: {image: x, network_mode: none}
    networks: {back: {internal: "true"}, front: }
dependency-undefined:
  compose.yml: "services: {app: {image: x, depends_on: [db]}}"
docker-options:
  compose.yml: |
    services:
      app:
        image: x
        extra_hosts: ["b=10.0.0.2", "a:10.0.0.1", "c:::1", "d=[::2]"]
        dns: 10.0.0.53
        tmpfs: /run
        cap_add: [NET_ADMIN]
        stop_grace_period: 1m
        security_opt: ["no-new-privileges:true", "apparmor:unconfined"]
      host:
        image: x
        extra_hosts: {a: [10.0.0.1, 10.0.0.2]}
        pid: host
        group_add: [44, audio]
        sysctls: [net.core.somaxconn=1024]
        devices: [/dev/fuse, "/dev/a:/dev/b:rw"]
