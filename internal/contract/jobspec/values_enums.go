package jobspec

import pb "github.com/millrace/millrace/api/millracev1"

// IsCompressed reports whether c is an actual codec, as opposed to "none" or unspecified.
func IsCompressed(c pb.Compression) bool {
	return c != pb.Compression_COMPRESSION_UNSPECIFIED && c != pb.Compression_COMPRESSION_NONE
}

// IsInputOnlyCompression reports whether Millrace reads a compression, but can't write it.
func IsInputOnlyCompression(c pb.Compression) bool {
	return c == pb.Compression_COMPRESSION_BZIP2 || c == pb.Compression_COMPRESSION_XZ
}

// IsForwardExchange reports whether an exchange passes each batch unchanged to the next stage. This is the default.
func IsForwardExchange(e pb.Exchange) bool {
	return e == pb.Exchange_EXCHANGE_UNSPECIFIED || e == pb.Exchange_EXCHANGE_FORWARD
}
