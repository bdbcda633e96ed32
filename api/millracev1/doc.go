// Package millracev1 holds the messages and gRPC services of Millrace's protocol. It is generated
// from the .proto files in proto/millrace/v1. This package and those files are part of the public API.
package millracev1
