package jobspec

import pb "github.com/millrace/millrace/api/millracev1"

// Compresses reports whether a compression names a codec.
func Compresses(c pb.Compression) bool {
	return c != pb.Compression_COMPRESSION_UNSPECIFIED && c != pb.Compression_COMPRESSION_NONE
}

// IsInputOnly reports whether Millrace reads a compression, but can't write it.
func IsInputOnly(c pb.Compression) bool {
	return c == pb.Compression_COMPRESSION_BZIP2 || c == pb.Compression_COMPRESSION_XZ
}

// Forwards reports whether each batch continues unchanged in the next stage, which is the default.
func Forwards(e pb.Exchange) bool {
	return e == pb.Exchange_EXCHANGE_UNSPECIFIED || e == pb.Exchange_EXCHANGE_FORWARD
}
