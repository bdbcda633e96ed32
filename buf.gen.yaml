version: v2
plugins:
  - local: [go, tool, -modfile=scripts/tools/go.mod, protoc-gen-go]
    out: .
    opt:
      - module=github.com/millrace/millrace
  - local: [go, tool, -modfile=scripts/tools/go.mod, protoc-gen-go-grpc]
    out: .
    opt:
      - module=github.com/millrace/millrace
