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

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The code in this file keeps flags such as --dead-letters and --events from overwriting the user's data. For
// example, --events looks like an on/off flag, but in `--events *.csv` the flag takes the first input
// file as the path to write.

// commandFiles lists the files that one command reads and writes.
type commandFiles struct {
	spec    *pb.JobSpec       // the job, which lists the input files; nil if unknown
	outputs map[string]string // the paths to write, by flag name; a path may be empty
}

// contentRule decides whether a flag such as --events may overwrite an existing file, based on the
// file's content. An empty file can always be overwritten.
type contentRule struct {
	replaceable func(io.Reader) bool
	// refusal completes the error message "FILE already exists ...". The user sees that message if the
	// file may not be overwritten.
	refusal string
}

// flagFile is the output file of a flag such as --events. It is open for writing, but keeps its old
// content until the first write. It gets mode 600, because a job's text and errors can hold secrets.
type flagFile struct {
	file      *os.File
	isRegular bool // the flag names a regular file, rather than a pipe, a device or a descriptor
	created   bool // this command created the file
	stale     bool // nothing was written yet, and the first write must truncate the file
}

// openFlagFile opens the output file of a flag such as --events. It returns nil if the flag is not set.
// It fails if the job reads the file, if another flag names the same file, or if the given rule forbids
// overwriting the file's content.
func (a *app) openFlagFile(ctx context.Context, files commandFiles, flag string, rule contentRule) (*flagFile, error) {
	path := files.outputs[flag]
	if path == "" {
		return nil, nil
	}
	f, err := openForWriting(path)
	if err != nil {
		return nil, usage("--%s: %v", flag, err)
	}
	// Check the path only after creating the file, because a pattern in the job's input may match the
	// new file.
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
	old, err := private.Stat(path)
	created := errors.Is(err, fs.ErrNotExist)
	if err != nil && !created {
		return nil, fmt.Errorf("%w: name another file", err)
	}
	flags := os.O_WRONLY | os.O_CREATE
	if link, err := os.Lstat(path); created && (err != nil || private.CheckOwner(path, link) != nil) {
		flags |= os.O_EXCL // fail if another user has created the file in the meantime
	}
	file, err := os.OpenFile(path, flags, 0o600)
	if err != nil {
		return nil, err
	}

	isRegular := created || old.Mode().IsRegular()
	f := &flagFile{file: file, isRegular: isRegular, created: created, stale: isRegular}
	// Sync a new file's name now, because continuing an earlier job may change the working directory.
	if target, err := filepath.EvalSymlinks(path); err == nil && created {
		if err := durable.SyncParent(target); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	return f, nil
}

// descriptorOf returns the file descriptor that a path such as /dev/fd/3 stands for.
func descriptorOf(path string) (int, bool) {
	switch path {
	case "/dev/stdout", jobflags.Stdout:
		return unix.Stdout, true
	case "/dev/stderr":
		return unix.Stderr, true
	}
	number, ok := strings.CutPrefix(path, "/dev/fd/")
	fd, err := strconv.Atoi(number)
	return fd, ok && err == nil
}

// inheritedFile duplicates a file descriptor that this process inherited from its parent. Opening the
// path /dev/fd/N instead would fail for a socket, and would lose a regular file's current offset.
func inheritedFile(fd int, path string) (*os.File, error) {
	// Accept only inherited descriptors. They never have FD_CLOEXEC set, whereas the descriptors that
	// Go opens always do.
	if flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0); err != nil || flags&unix.FD_CLOEXEC != 0 {
		return nil, fmt.Errorf("%s is not open, or another flag uses it: redirect it, as in %d>FILE", path, fd)
	}
	if fd > unix.Stderr {
		unix.CloseOnExec(fd) // keep child processes from inheriting fd and holding a pipe open
	}
	duplicate, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return os.NewFile(uintptr(duplicate), path), nil
}

// checkOutputPath checks the output file of the given flag. It returns an error if the job reads that file, if
// another flag names the same file, or if the file is inside the job's output folder.
func (a *app) checkOutputPath(ctx context.Context, files commandFiles, flag string) error {
	path := files.outputs[flag]
	if location.IsURL(path) && readsObject(ctx, files.spec, path) {
		return errIsInput(path, flag)
	}
	info, err := os.Stat(path)
	if err != nil || info.Mode()&fs.ModeCharDevice != 0 { // several flags may write to a terminal or /dev/null
		return nil
	}
	for otherFlag, other := range files.outputs {
		if otherFlag != flag && isSameFile(other, info) {
			return usage("--%s and --%s both name %s: use different files", flag, otherFlag, path)
		}
	}
	if _, isDescriptor := descriptorOf(path); !isDescriptor && a.isRedirectedTo(info) {
		return usage("standard output or standard error is redirected to %s: give --%s another file", path, flag)
	}
	if folder := files.spec.GetSink().GetFiles().GetFolder(); isInFolder(path, folder) {
		return usage("%s is in the output folder, which can hold only the result: give --%s a file outside %s", path, flag, folder)
	}
	if a.isInput(ctx, files.spec, info) {
		return errIsInput(path, flag)
	}
	return nil
}

func errIsInput(path, flag string) error {
	return usage("%s is also an input of the job: give --%s another file, or narrow the input", path, flag)
}

func isSameFile(path string, file fs.FileInfo) bool {
	info, err := os.Stat(path)
	return err == nil && os.SameFile(info, file)
}

// isOpenAs reports whether a stream, such as standard output, is connected to the given file.
func isOpenAs(stream *os.File, file fs.FileInfo) bool {
	info, err := stream.Stat()
	return err == nil && os.SameFile(info, file)
}

// isRedirectedTo reports whether standard output or standard error goes to the given file. It returns
// false for special files, such as terminals and pipes.
func (a *app) isRedirectedTo(file fs.FileInfo) bool {
	return file.Mode().IsRegular() && (isOpenAs(a.stdout, file) || isOpenAs(a.stderr, file))
}

// isInFolder reports whether an existing file is in a folder or below it, once links are resolved.
func isInFolder(path, folder string) bool {
	info, statErr := os.Stat(folder)
	path, err := filepath.EvalSymlinks(path)
	if statErr != nil || err != nil {
		return false
	}
	for path, _ = filepath.Abs(path); path != filepath.Dir(path); path = filepath.Dir(path) {
		if isSameFile(filepath.Dir(path), info) {
			return true
		}
	}
	return false
}

// isInput reports whether a job reads a file: as a source, as a table or on standard input.
func (a *app) isInput(ctx context.Context, spec *pb.JobSpec, file fs.FileInfo) bool {
	if runner.ReadsStdin(spec) && isOpenAs(a.stdin, file) {
		return true
	}
	return readsAny(ctx, spec, "", func(path string) bool { return isSameFile(path, file) })
}

// readsObject reports whether a job reads the object at a URL.
func readsObject(ctx context.Context, spec *pb.JobSpec, url string) bool {
	var anywhere *roots.Roots
	b, key, err := anywhere.Bucket(url)
	if err != nil || location.Of(url).IsWeb() {
		return false
	}
	_, err = b.Stat(ctx, key) // if the object doesn't exist, there is no need to list the input
	return err == nil && readsAny(ctx, spec, location.Of(url).Bucket, func(path string) bool { return path == url })
}

// readsAny reports whether a job reads a file for which the function matches returns true. It checks the job's
// source and its tables, but only the files in the given bucket. An empty bucket name selects local files.
func readsAny(ctx context.Context, spec *pb.JobSpec, bucket string, matches func(path string) bool) bool {
	includes := func(s *pb.Source) bool {
		return slices.ContainsFunc(s.GetFiles(), func(pattern string) bool {
			start := s.GetFolder()
			if location.IsAbs(pattern) {
				start = pattern
			}
			if location.Of(start).Bucket != bucket {
				return false
			}
			// Expand each pattern separately, so that an invalid one doesn't hide the matches of the
			// others. Errors are ignored here, because the job reports them when it starts.
			found, _ := source.ListNames(
				ctx,
				&pb.Source{Folder: s.GetFolder(), Files: []string{pattern}, Hidden: s.GetHidden()},
				source.Options{Uncommitted: true},
			)
			return slices.ContainsFunc(found, func(f *workpb.Fragment) bool { return matches(f.GetPath()) })
		})
	}
	return includes(spec.GetSource()) ||
		slices.ContainsFunc(catalog.Tables(ctx, spec), func(t *workpb.Table) bool { return includes(t.GetSource()) })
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

// maxMessageJSON is the maximum number of bytes that earlierOutput reads to decode a file's first JSON
// message. The limit is enough for the largest message: a dead letter with a fully escaped 1 MiB
// record.
const maxMessageJSON = 16 << 20

// earlierOutput returns a contentRule that lets a flag such as --events overwrite its own output from an
// earlier run. Such a file starts with a JSON message of type M.
//
// The function isComplete checks that the message has its essential fields, because {} is valid for
// every type. The parameter name describes the output in error messages, as in "events".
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
	private.Protect(f.file)
	return f.file.Truncate(0)
}

// Write writes p to the file. The first call discards the file's old content.
func (f *flagFile) Write(p []byte) (int, error) {
	if err := f.discardOld(); err != nil {
		return 0, err
	}
	return f.file.Write(p)
}

// syncContent makes the data written to a regular file durable. It does nothing for a nil flagFile.
func (f *flagFile) syncContent() error {
	if f == nil || !f.isRegular {
		return nil
	}
	return f.file.Sync()
}

// Close closes the file. It also removes the file if this command created it and never wrote to it.
// Closing a nil flagFile does nothing.
func (f *flagFile) Close() error {
	if f == nil {
		return nil
	}
	if target, err := filepath.EvalSymlinks(f.file.Name()); err == nil && f.created && f.stale {
		os.Remove(target)
	}
	return f.file.Close()
}
