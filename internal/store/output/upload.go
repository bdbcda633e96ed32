package output

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"hash"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ErrUploadDiffers means that an upload's content does not match its hash.
var ErrUploadDiffers = errors.New("the content differs from the file that the job was submitted with")

// VerifyUpload returns a reader of an upload's content that ends with ErrUploadDiffers,
// in place of io.EOF, if the hash does not match. An upload without a hash always passes.
func VerifyUpload(file *pb.Upload, content io.Reader) io.Reader {
	if len(file.GetSha256()) == 0 {
		return content
	}
	return &verifier{content, sha256.New(), file.GetSha256()}
}

type verifier struct {
	content io.Reader
	sum     hash.Hash
	want    []byte
}

// Read reads and hashes the content.
func (v *verifier) Read(into []byte) (int, error) {
	n, err := v.content.Read(into)
	v.sum.Write(into[:n])
	if errors.Is(err, io.EOF) && !bytes.Equal(v.sum.Sum(nil), v.want) {
		return 0, ErrUploadDiffers // io.ReadFull would drop an error that comes with bytes
	}
	return n, err
}
