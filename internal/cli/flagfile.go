package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/runner"
)

// No flag overwrites a file that holds something else. A flag such as --stats looks like a switch,
// so in `--stats *.csv` it takes the first input file as its value.

// commandFiles lists the files that one command reads and writes.
type commandFiles struct {
	spec    *pb.JobSpec       // names the inputs; nil if they are unknown
	outputs map[string]string // the paths to write, by flag name; a path may be empty
}

// contentRule says which existing content a flag may replace. An empty file can always be replaced.
type contentRule struct {
	replaceable func(io.Reader) bool
	// refusal completes the message "FILE already exists ...".
	refusal string
}

// flagFile is a file that a flag names, open for writing. Its old content stays until the first write.
type flagFile struct {
	file    *os.File
	created bool // the file didn't exist before
	stale   bool // nothing was written yet, and the first write must truncate the file
}

// openFlagFile opens the file that a flag names. It returns nil if the flag is not set. It refuses
// an input, the file of another flag, and a file whose content the rule doesn't allow to replace.
func (a *app) openFlagFile(ctx context.Context, files commandFiles, flag string, rule contentRule) (*flagFile, error) {
	path := files.outputs[flag]
	if path == "" {
		return nil, nil
	}
	f, err := openForWriting(path)
	if err != nil {
		return nil, usage("--%s: %v", flag, err)
	}
	// The checks follow the creation, because an input pattern may match the new file.
	err = a.checkOutputPath(ctx, files, flag)
	if err == nil && f.stale && !rule.allows(path) {
		err = usage("--%s: %s already exists%s", flag, path, rule.refusal)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

func openForWriting(path string) (*flagFile, error) {
	if fd, ok := descriptorOf(path); ok {
		file, err := inheritedFile(fd, path)
		return &flagFile{file: file}, err
	}
	old, err := os.Stat(path)
	created := errors.Is(err, fs.ErrNotExist)
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o666)
	if err != nil {
		return nil, err
	}
	return &flagFile{file: file, created: created, stale: old == nil || old.Mode().IsRegular()}, nil
}

// descriptorOf returns the file descriptor that a path such as /dev/fd/3 stands for.
func descriptorOf(path string) (int, bool) {
	switch path {
	case "/dev/stdout":
		return unix.Stdout, true
	case "/dev/stderr":
		return unix.Stderr, true
	}
	number, ok := strings.CutPrefix(path, "/dev/fd/")
	fd, err := strconv.Atoi(number)
	return fd, ok && err == nil
}

// inheritedFile duplicates a descriptor that the parent process has passed. Opening its path
// instead would fail for a socket, and would lose the position in a file.
func inheritedFile(fd int, path string) (*os.File, error) {
	// Go opens its own descriptors with FD_CLOEXEC, and an inherited one can't have that flag.
	if flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0); err != nil || flags&unix.FD_CLOEXEC != 0 {
		return nil, fmt.Errorf("%s is not open, or another flag uses it: redirect it, as in %d>FILE", path, fd)
	}
	if fd > unix.Stderr {
		unix.CloseOnExec(fd) // the job's programs must not keep a pipe open
	}
	duplicate, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return os.NewFile(uintptr(duplicate), path), nil
}

// checkOutputPath fails if a flag's file is an input, or if another flag names it too.
func (a *app) checkOutputPath(ctx context.Context, files commandFiles, flag string) error {
	path := files.outputs[flag]
	info, err := os.Stat(path)
	if err != nil || info.Mode()&fs.ModeCharDevice != 0 { // a terminal or /dev/null can be shared
		return nil
	}
	for otherFlag, other := range files.outputs {
		if otherFlag != flag && isSameFile(other, info) {
			return usage("--%s and --%s both name %s: use different files", flag, otherFlag, path)
		}
	}
	if a.isInput(ctx, files.spec, info) {
		return usage("%s is also an input of the job: give --%s another file, or narrow the input", path, flag)
	}
	return nil
}

func isSameFile(path string, file fs.FileInfo) bool {
	info, err := os.Stat(path)
	return err == nil && os.SameFile(info, file)
}

// isInput reports whether a job reads a file: as a source, as a table or on standard input.
func (a *app) isInput(ctx context.Context, spec *pb.JobSpec, file fs.FileInfo) bool {
	if stdin, err := a.stdin.Stat(); err == nil && runner.ReadsStdin(spec) && os.SameFile(stdin, file) {
		return true
	}
	includes := func(s *pb.Source) bool {
		return slices.ContainsFunc(s.GetFiles(), func(pattern string) bool {
			// Each pattern is listed alone, because one that fails would hide the others. The job reports it.
			found, _ := source.ListNames(ctx, &pb.Source{Folder: s.GetFolder(), Files: []string{pattern}}, source.Options{})
			return slices.ContainsFunc(found, func(f *pb.Fragment) bool { return isSameFile(f.GetPath(), file) })
		})
	}
	return includes(spec.GetSource()) || slices.ContainsFunc(api.Tables(spec), func(t *pb.Table) bool { return includes(t.GetSource()) })
}

// allows reports whether the file at path may be replaced.
func (rule contentRule) allows(path string) bool {
	if info, err := os.Stat(path); err == nil && info.Size() == 0 {
		return true
	}
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()
	return rule.replaceable(file)
}

// maxMessageJSON limits how much of a file is read to recognize it. The largest message is a dead
// letter with 1 MiB of escaped characters.
const maxMessageJSON = 16 << 20

// earlierOutput returns the rule for a flag that writes messages of type M as JSON. The flag may
// replace a file that starts with such a message. isComplete rejects objects such as {}, which fit
// every type. name describes the messages.
func earlierOutput[M any, P interface {
	*M
	proto.Message
}](name string, isComplete func(P) bool) contentRule {
	replaceable := func(content io.Reader) bool {
		var first json.RawMessage
		message := P(new(M))
		return json.NewDecoder(io.LimitReader(content, maxMessageJSON)).Decode(&first) == nil &&
			protojson.Unmarshal(first, message) == nil && isComplete(message)
	}
	return contentRule{replaceable, " and doesn't hold " + name + ": name another file after the flag, or delete this one"}
}

// discardOld removes the content that the file had when it was opened. Later calls do nothing.
func (f *flagFile) discardOld() error {
	if !f.stale {
		return nil
	}
	f.stale = false
	return f.file.Truncate(0)
}

// Write writes to the file, in place of its old content.
func (f *flagFile) Write(p []byte) (int, error) {
	if err := f.discardOld(); err != nil {
		return 0, err
	}
	return f.file.Write(p)
}

// Close closes the file, and removes it if it was created but never written. It accepts nil.
func (f *flagFile) Close() error {
	if f == nil {
		return nil
	}
	if target, err := filepath.EvalSymlinks(f.file.Name()); err == nil && f.created && f.stale {
		os.Remove(target)
	}
	return f.file.Close()
}
