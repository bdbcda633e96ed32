package jobdata

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"hash"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ErrUploadHashMismatch means that an upload's content does not match its hash.
var ErrUploadHashMismatch = errors.New("the content differs from the file that the job was submitted with")

// NewUploadVerifier wraps an upload's content in a reader that checks its hash. If the hash doesn't match, the reader
// returns ErrUploadHashMismatch instead of io.EOF. An upload without a hash always passes.
func NewUploadVerifier(file *pb.Upload, content io.Reader) io.Reader {
	if len(file.GetSha256()) == 0 {
		return content
	}
	return &uploadVerifier{content, sha256.New(), file.GetSha256()}
}

type uploadVerifier struct {
	content      io.Reader
	hasher       hash.Hash
	expectedHash []byte
}

// Read reads and hashes the content.
func (v *uploadVerifier) Read(into []byte) (int, error) {
	n, err := v.content.Read(into)
	v.hasher.Write(into[:n])
	if err == io.EOF && !bytes.Equal(v.hasher.Sum(nil), v.expectedHash) {
		return 0, ErrUploadHashMismatch // return no bytes, as io.ReadFull drops an error once its buffer is full
	}
	return n, err
}

// UploadFrameBytes is the size of each frame of a stored upload, except the last. The frames are
// never compressed, so a reader can compute where a byte is.
const UploadFrameBytes = maxChunkBytes

// UploadFrameOffset returns the offset of a frame in a stored upload.
func UploadFrameOffset(frame int64) int64 { return frame * (ChunkHeaderBytes + UploadFrameBytes) }

// UploadObjectBytes returns the size of the object that holds a file of the given size.
func UploadObjectBytes(size int64) int64 {
	// Each frame has one header, and so does the empty frame at the end.
	frames := (size + UploadFrameBytes - 1) / UploadFrameBytes
	return size + (frames+1)*ChunkHeaderBytes
}

// NewUploadEncoder returns a reader that encodes a file as frames, in the form in which an upload is stored.
func NewUploadEncoder(file io.Reader) io.Reader { return &uploadEncoder{file: file} }

type uploadEncoder struct {
	file          io.Reader
	rawBuffer     bytes.Buffer
	encodedFrames []byte
	unreadBytes   []byte // the part of encodedFrames that has not been read yet
	hasFinalFrame bool   // encodedFrames includes the final empty frame
}

// Read reads one frame from the file at a time.
func (e *uploadEncoder) Read(into []byte) (int, error) {
	if len(e.unreadBytes) == 0 {
		if e.hasFinalFrame {
			return 0, io.EOF
		}

		e.rawBuffer.Reset()
		n, err := e.rawBuffer.ReadFrom(io.LimitReader(e.file, UploadFrameBytes))
		if err != nil {
			return 0, err
		}

		// A short frame is the file's last. Unless it is empty itself, an empty frame must follow to end the object.
		e.encodedFrames = AppendFrame(e.encodedFrames[:0], e.rawBuffer.Bytes())
		e.hasFinalFrame = n < UploadFrameBytes
		if e.hasFinalFrame && n > 0 {
			e.encodedFrames = AppendFrame(e.encodedFrames)
		}
		e.unreadBytes = e.encodedFrames
	}

	n := copy(into, e.unreadBytes)
	e.unreadBytes = e.unreadBytes[n:]
	return n, nil
}
