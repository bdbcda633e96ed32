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

	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// program is an executable to copy to the hosts. Its file is kept open, so that the content stays the same even if
// an upgrade replaces the file.
type program struct {
	file   *os.File
	bytes  int64
	sum    string // SHA-256, in hexadecimal
	system string // as `uname -sm` prints it

	mu sync.Mutex
	// gzipped caches the compressed binary, so that hosts that receive it at the same time share one copy.
	gzipped weak.Pointer[bytes.Reader]
}

// systems has the output of `uname -sm` for each of Go's platforms.
var systems = map[string]string{
	"linux/amd64": "Linux x86_64", "linux/arm64": "Linux aarch64", "darwin/amd64": "Darwin x86_64", "darwin/arm64": "Darwin arm64",
}

// thisProgram returns the running binary.
var thisProgram = sync.OnceValues(func() (*program, error) {
	path, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return openProgram(path)
})

func openProgram(path string) (*program, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	p := &program{file: file, system: cmp.Or(systems[runtime.GOOS+"/"+runtime.GOARCH], "Linux "+runtime.GOARCH)}
	if err := p.identify(); err != nil {
		file.Close()
		return nil, err
	}
	return p, nil
}

// headerBytes is the length of an executable's header, in which the linker puts the build ID.
const headerBytes = 64 << 10

// identify sets the size and the checksum. Hashing takes up to a second, so the last checksum is cached in the
// user's cache folder, keyed by the file's size, time and header.
func (p *program) identify() error {
	info, err := p.file.Stat()
	if err != nil {
		return err
	}
	p.bytes = info.Size()
	header, err := p.hash(headerBytes)
	if err != nil {
		return err
	}
	stamp := fmt.Sprintln(p.bytes, info.ModTime().UnixNano(), header)
	cache, err := os.UserCacheDir()
	path := filepath.Join(cache, "millrace", "checksum")
	if err == nil {
		err = private.MakeFolder(filepath.Dir(path))
	}
	if err != nil {
		p.sum, err = p.hash(p.bytes)
		return err
	}
	saved, _ := os.ReadFile(path)
	if sum, ok := strings.CutPrefix(string(saved), stamp); ok && len(sum) == 2*sha256.Size {
		p.sum = sum
		return nil
	}
	p.sum, err = p.hash(p.bytes)
	if err == nil {
		// Ignore the error: without the cached checksum, the next start is only slower.
		_ = os.WriteFile(path, []byte(stamp+p.sum), 0o600)
	}
	return err
}

// hash returns the checksum of the beginning of the binary, up to the given length.
func (p *program) hash(length int64) (string, error) {
	h := sha256.New()
	_, err := io.Copy(h, io.NewSectionReader(p.file, 0, length))
	return fmt.Sprintf("%x", h.Sum(nil)), err
}

// content returns the binary from an offset to its end, preceded by a line with the number of bytes that follow.
func (p *program) content(from int64, gzipped bool) (io.Reader, error) {
	content := io.NewSectionReader(p.file, from, p.bytes-from)
	if gzipped {
		packed, err := p.compress(from)
		if err != nil {
			return nil, fmt.Errorf("compress this binary: %w", err)
		}
		content = io.NewSectionReader(packed, 0, packed.Size())
	}
	return io.MultiReader(strings.NewReader(fmt.Sprintln(content.Size())), content), nil
}

// memberBytes is how many bytes of the binary one core compresses at a time. Each such piece becomes one member
// of the gzip file.
const memberBytes = 4 << 20

// compress returns the binary from an offset to its end, as a gzip file.
func (p *program) compress(from int64) (*bytes.Reader, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if packed := p.gzipped.Value(); packed != nil && from == 0 {
		return packed, nil
	}
	members := make([][]byte, (p.bytes-from)/memberBytes+1)
	var cores errgroup.Group
	cores.SetLimit(runtime.GOMAXPROCS(0))
	for i := range members {
		cores.Go(func() error {
			var member bytes.Buffer
			w := gzip.NewWriter(&member)
			_, err := io.Copy(w, io.NewSectionReader(p.file, from+int64(i)*memberBytes, memberBytes))
			err = errors.Join(err, w.Close())
			members[i] = member.Bytes()
			return err
		})
	}
	if err := cores.Wait(); err != nil {
		return nil, err
	}
	packed := bytes.NewReader(slices.Concat(members...))
	if from == 0 {
		p.gzipped = weak.Make(packed)
	}
	return packed, nil
}

//go:embed start.sh
var startScript string

// script returns a shell script that runs the binary on a host with these arguments. The script is enclosed in
// braces, so that /bin/sh reads all of it before running any command.
func (p *program) script(args []string) string {
	return fmt.Sprintf("{\nset -- %s\nsystem=%s sum=%s size=%d marker=%s error_label=%s\n%s}\n",
		quote(args...), quote(p.system), quote(p.sum), p.bytes, quote(marker), quote(protocol.ErrorLabel), startScript)
}

// quote quotes words for /bin/sh.
func quote(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		quoted[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	return strings.Join(quoted, " ")
}
