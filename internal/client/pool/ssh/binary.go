package ssh

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"weak"

	"github.com/klauspost/compress/gzip"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// workerBinary is an executable to copy to the hosts. Its file is kept open, so that the content stays the same even if
// an upgrade replaces the file.
type workerBinary struct {
	file      *os.File
	sizeBytes int64
	checksum  string // SHA-256, in hexadecimal
	platform  string // as `uname -sm` prints it

	mu sync.Mutex
	// gzipCache caches the compressed binary, so that hosts that receive it at the same time share one copy.
	gzipCache weak.Pointer[bytes.Reader]
}

// unameByPlatform holds the output of `uname -sm` for each of Go's platforms.
var unameByPlatform = map[string]string{
	"linux/amd64": "Linux x86_64", "linux/arm64": "Linux aarch64", "darwin/amd64": "Darwin x86_64", "darwin/arm64": "Darwin arm64",
}

// runningBinary returns the running binary.
var runningBinary = sync.OnceValues(func() (*workerBinary, error) {
	path, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return openBinary(path)
})

func openBinary(path string) (*workerBinary, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	b := &workerBinary{file: file, platform: cmp.Or(unameByPlatform[runtime.GOOS+"/"+runtime.GOARCH], "Linux "+runtime.GOARCH)}
	if err := b.loadSizeAndChecksum(); err != nil {
		file.Close()
		return nil, err
	}
	return b, nil
}

// binaryHeaderBytes is the length of an executable's header, in which the linker puts the build ID.
const binaryHeaderBytes = 64 << 10

// loadSizeAndChecksum sets the size and the checksum. Hashing takes up to a second, so the last checksum is cached in
// the user's cache folder, keyed by the file's size, time and header.
func (b *workerBinary) loadSizeAndChecksum() error {
	info, err := b.file.Stat()
	if err != nil {
		return err
	}
	b.sizeBytes = info.Size()

	header, err := b.hashPrefix(binaryHeaderBytes)
	if err != nil {
		return err
	}
	stamp := fmt.Sprintln(b.sizeBytes, info.ModTime().UnixNano(), header)

	cache, err := os.UserCacheDir()
	path := filepath.Join(cache, "millrace", "checksum")
	if err == nil {
		err = fileperm.MakePrivateFolder(filepath.Dir(path))
	}
	if err != nil { // there is no usable cache
		b.checksum, err = b.hashPrefix(b.sizeBytes)
		return err
	}

	// The cache file contains the stamp, followed by the checksum.
	saved, _ := os.ReadFile(path)
	if sum, ok := strings.CutPrefix(string(saved), stamp); ok && len(sum) == 2*sha256.Size {
		b.checksum = sum
		return nil
	}

	b.checksum, err = b.hashPrefix(b.sizeBytes)
	if err != nil {
		return err
	}
	// Ignore the error: without the cached checksum, the next start is only slower.
	_ = os.WriteFile(path, []byte(stamp+b.checksum), 0o600)
	return nil
}

// hashPrefix returns the checksum of the beginning of the binary, up to the given length.
func (b *workerBinary) hashPrefix(length int64) (string, error) {
	h := sha256.New()
	_, err := io.Copy(h, io.NewSectionReader(b.file, 0, length))
	return fmt.Sprintf("%x", h.Sum(nil)), err
}

// uploadReader returns the binary from an offset to its end, preceded by a line with the number of bytes that follow.
func (b *workerBinary) uploadReader(from int64, gzipped bool) (io.Reader, error) {
	content := io.NewSectionReader(b.file, from, b.sizeBytes-from)
	if gzipped {
		compressed, err := b.compress(from)
		if err != nil {
			return nil, fmt.Errorf("compress this binary: %w", err)
		}
		content = io.NewSectionReader(compressed, 0, compressed.Size())
	}
	return io.MultiReader(strings.NewReader(fmt.Sprintln(content.Size())), content), nil
}

// gzipMemberBytes is how many bytes of the binary one core compresses at a time. Each such chunk becomes one member
// of the gzip file.
const gzipMemberBytes = 4 << 20

// compress returns the binary from an offset to its end, as a gzip file.
func (b *workerBinary) compress(from int64) (*bytes.Reader, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if compressed := b.gzipCache.Value(); compressed != nil && from == 0 {
		return compressed, nil
	}

	members := make([][]byte, (b.sizeBytes-from)/gzipMemberBytes+1)
	var cores errgroup.Group
	cores.SetLimit(runtime.GOMAXPROCS(0))
	for i := range members {
		cores.Go(func() error {
			var member bytes.Buffer
			w := gzip.NewWriter(&member)
			_, err := io.Copy(w, io.NewSectionReader(b.file, from+int64(i)*gzipMemberBytes, gzipMemberBytes))
			err = errors.Join(err, w.Close())
			members[i] = member.Bytes()
			return err
		})
	}

	if err := cores.Wait(); err != nil {
		return nil, err
	}
	compressed := bytes.NewReader(slices.Concat(members...))
	if from == 0 {
		b.gzipCache = weak.Make(compressed)
	}
	return compressed, nil
}

//go:embed start.sh
var startScript string

// startupScript returns a shell script that runs the binary on a host with these arguments. The script is enclosed in
// braces, so that /bin/sh reads all of it before running any command.
func (b *workerBinary) startupScript(args []string) string {
	return fmt.Sprintf("{\nset -- %s\nsystem=%s sum=%s size=%d marker=%s error_label=%s\n%s}\n",
		shellword.Quote(args...), shellword.Quote(b.platform), shellword.Quote(b.checksum), b.sizeBytes,
		shellword.Quote(handshakePrefix), shellword.Quote(protocol.FatalErrorPrefix), startScript)
}
