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

// VerifyUpload wraps an upload's content in a reader that checks its hash. If the hash doesn't match, the reader
// returns ErrUploadDiffers instead of io.EOF. An upload without a hash always passes.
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
	if err == io.EOF && !bytes.Equal(v.sum.Sum(nil), v.want) {
		return 0, ErrUploadDiffers // return no bytes, as io.ReadFull drops an error once its buffer is full
	}
	return n, err
}

// UploadFrameBytes is the size of each frame of a stored upload, except the last. The frames are
// never compressed, so a reader can compute where a byte is.
const UploadFrameBytes = pieceBytes

// UploadOffset returns the offset of a frame in a stored upload.
func UploadOffset(frame int64) int64 { return frame * (HeaderBytes + UploadFrameBytes) }

// UploadObjectBytes returns the size of the object that holds a file of the given size.
func UploadObjectBytes(size int64) int64 {
	frames := (size + UploadFrameBytes - 1) / UploadFrameBytes
	return size + (frames+1)*HeaderBytes
}

// FrameUpload returns a reader that encodes a file as frames, in the form in which an upload is stored.
func FrameUpload(file io.Reader) io.Reader { return &framer{file: file} }

type framer struct {
	file   io.Reader
	plain  bytes.Buffer
	framed []byte
	unread []byte // the part of f.framed that has not been read yet
	ended  bool   // f.framed includes the final empty frame
}

// Read reads one frame from the file at a time.
func (f *framer) Read(into []byte) (int, error) {
	if len(f.unread) == 0 {
		if f.ended {
			return 0, io.EOF
		}
		f.plain.Reset()
		n, err := f.plain.ReadFrom(io.LimitReader(f.file, UploadFrameBytes))
		if err != nil {
			return 0, err
		}
		f.framed = Append(f.framed[:0], f.plain.Bytes())
		f.ended = n < UploadFrameBytes
		if f.ended && n > 0 {
			f.framed = Append(f.framed)
		}
		f.unread = f.framed
	}
	n := copy(into, f.unread)
	f.unread = f.unread[n:]
	return n, nil
}
