package jobspec

import pb "github.com/millrace/millrace/api/millracev1"

// Compresses reports whether c is an actual codec, as opposed to "none" or unspecified.
func Compresses(c pb.Compression) bool {
	return c != pb.Compression_COMPRESSION_UNSPECIFIED && c != pb.Compression_COMPRESSION_NONE
}

// IsInputOnly reports whether Millrace reads a compression, but can't write it.
func IsInputOnly(c pb.Compression) bool {
	return c == pb.Compression_COMPRESSION_BZIP2 || c == pb.Compression_COMPRESSION_XZ
}

// Forwards reports whether an exchange passes each batch unchanged to the next stage. This is the default.
func Forwards(e pb.Exchange) bool {
	return e == pb.Exchange_EXCHANGE_UNSPECIFIED || e == pb.Exchange_EXCHANGE_FORWARD
}
