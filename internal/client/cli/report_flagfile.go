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
	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file keeps flags such as --dead-letters and --events from overwriting the user's data. For example, --events
// looks like an on/off flag, but in `--events *.csv` it takes the first input file as the path to write.
//
// openFlagOutputFile therefore opens the file without truncating it, and refuses it if the command also uses it for
// something else (checkOutputPath) or if an overwriteRule protects its content. The old content is discarded only at
// the first write, so a command that fails early leaves the file as it was.

// commandFiles lists the files that one command reads and writes.
type commandFiles struct {
	spec              *pb.JobSpec       // the job, which lists the input files; nil if unknown
	outputPathsByFlag map[string]string // the paths to write, by flag name; a path may be empty
}

// overwriteRule decides whether a flag such as --events may overwrite an existing file, based on the
// file's content. An empty file can always be overwritten.
type overwriteRule struct {
	canReplaceContent func(io.Reader) bool
	// errorSuffix completes the error message "FILE already exists ...". The user sees that message if the
	// file may not be overwritten.
	errorSuffix string
}

// flagOutputFile is the output file of a flag such as --events. It is open for writing, but keeps its old
// content until the first write. It gets mode 600, because a job's text and errors can hold secrets.
type flagOutputFile struct {
	file          *os.File
	isRegular     bool // the flag names a regular file, rather than a pipe, a device or a descriptor
	wasCreated    bool // this command created the file
	needsTruncate bool // nothing was written yet, and the first write must truncate the file
}

// openFlagOutputFile opens the output file of a flag such as --events. It returns nil if the flag is not set.
// It fails if the job reads the file, if another flag names the same file, or if the given rule forbids
// overwriting the file's content.
func (a *app) openFlagOutputFile(ctx context.Context, files commandFiles, flag string, rule overwriteRule) (*flagOutputFile, error) {
	path := files.outputPathsByFlag[flag]
	if path == "" {
		return nil, nil
	}
	f, err := openForWriting(path)
	if err != nil {
		return nil, usageErrorf("--%s: %v", flag, err)
	}

	// Check the path only after creating the file, because a pattern in the job's input may match the new file.
	if err := a.checkOutputPath(ctx, files, flag); err != nil {
		f.Close()
		return nil, err
	}
	if f.needsTruncate && !rule.allowsOverwrite(path) {
		f.Close()
		return nil, usageErrorf("--%s: %s already exists%s", flag, path, rule.errorSuffix)
	}
	return f, nil
}

// openForWriting opens or creates a file without truncating it. It refuses a file that belongs to another user.
func openForWriting(path string) (*flagOutputFile, error) {
	if fd, ok := parseFileDescriptorPath(path); ok {
		file, err := dupInheritedFile(fd, path)
		return &flagOutputFile{file: file}, err
	}

	old, err := fileperm.StatOwned(path)
	created := errors.Is(err, fs.ErrNotExist)
	if err != nil && !created {
		return nil, fmt.Errorf("%w: name another file", err)
	}

	// Create a new file exclusively, in case another user creates it in the meantime. The exception is the user's own
	// dangling symbolic link, which O_EXCL would refuse to follow.
	flags := os.O_WRONLY | os.O_CREATE
	if link, err := os.Lstat(path); created && (err != nil || fileperm.CheckOwner(path, link) != nil) {
		flags |= os.O_EXCL
	}
	file, err := os.OpenFile(path, flags, 0o600)
	if err != nil {
		return nil, err
	}

	isRegular := created || old.Mode().IsRegular()
	f := &flagOutputFile{file: file, isRegular: isRegular, wasCreated: created, needsTruncate: isRegular}
	// Sync a new file's name now, because continuing an earlier job may change the working directory.
	if target, err := filepath.EvalSymlinks(path); err == nil && created {
		if err := durable.SyncParent(target); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	return f, nil
}

// parseFileDescriptorPath returns the file descriptor that a path such as /dev/fd/3 stands for.
func parseFileDescriptorPath(path string) (int, bool) {
	switch path {
	case "/dev/stdout", jobflags.StdoutPath:
		return unix.Stdout, true
	case "/dev/stderr":
		return unix.Stderr, true
	}
	number, ok := strings.CutPrefix(path, "/dev/fd/")
	fd, err := strconv.Atoi(number)
	return fd, ok && err == nil
}

// dupInheritedFile duplicates a file descriptor that this process inherited from its parent. Opening the
// path /dev/fd/N instead would fail for a socket, and would lose a regular file's current offset.
func dupInheritedFile(fd int, path string) (*os.File, error) {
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
	path := files.outputPathsByFlag[flag]
	if location.IsURL(path) && jobReadsObject(ctx, files.spec, path) {
		return outputIsInputError(path, flag)
	}

	info, err := os.Stat(path)
	if err != nil || info.Mode()&fs.ModeCharDevice != 0 { // several flags may write to a terminal or /dev/null
		return nil
	}

	for otherFlag, other := range files.outputPathsByFlag {
		if otherFlag != flag && isSameFile(other, info) {
			return usageErrorf("--%s and --%s both name %s: use different files", flag, otherFlag, path)
		}
	}
	if _, isDescriptor := parseFileDescriptorPath(path); !isDescriptor && a.isOutputRedirectedTo(info) {
		return usageErrorf("standard output or standard error is redirected to %s: give --%s another file", path, flag)
	}
	if folder := files.spec.GetSink().GetFiles().GetFolder(); isInFolder(path, folder) {
		return usageErrorf("%s is in the output folder, which can hold only the result: give --%s a file outside %s", path, flag, folder)
	}
	if a.isJobInput(ctx, files.spec, info) {
		return outputIsInputError(path, flag)
	}
	return nil
}

func outputIsInputError(path, flag string) error {
	return usageErrorf("%s is also an input of the job: give --%s another file, or narrow the input", path, flag)
}

func isSameFile(path string, file fs.FileInfo) bool {
	info, err := os.Stat(path)
	return err == nil && os.SameFile(info, file)
}

// isStreamConnectedTo reports whether a stream, such as standard output, is connected to the given file.
func isStreamConnectedTo(stream *os.File, file fs.FileInfo) bool {
	info, err := stream.Stat()
	return err == nil && os.SameFile(info, file)
}

// isOutputRedirectedTo reports whether standard output or standard error goes to the given file. It returns
// false for special files, such as terminals and pipes.
func (a *app) isOutputRedirectedTo(file fs.FileInfo) bool {
	return file.Mode().IsRegular() && (isStreamConnectedTo(a.stdout, file) || isStreamConnectedTo(a.stderr, file))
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

// isJobInput reports whether a job reads a file: as a source, as a table or on standard input.
func (a *app) isJobInput(ctx context.Context, spec *pb.JobSpec, file fs.FileInfo) bool {
	if runner.ReadsStdin(spec) && isStreamConnectedTo(a.stdin, file) {
		return true
	}
	return jobReadsMatchingFile(ctx, spec, "", func(path string) bool { return isSameFile(path, file) })
}

// jobReadsObject reports whether a job reads the object at a URL.
func jobReadsObject(ctx context.Context, spec *pb.JobSpec, url string) bool {
	var anywhere *dataroots.Roots // nil roots allow every location
	b, key, err := anywhere.Bucket(url)
	if err != nil || location.Parse(url).IsWeb() {
		return false
	}
	_, err = b.Stat(ctx, key) // if the object doesn't exist, there is no need to list the input
	return err == nil && jobReadsMatchingFile(ctx, spec, location.Parse(url).Bucket, func(path string) bool { return path == url })
}

// jobReadsMatchingFile reports whether a job reads a file for which the function matches returns true. It checks the
// job's source and its tables, but only the files in the given bucket. An empty bucket name selects local files.
func jobReadsMatchingFile(ctx context.Context, spec *pb.JobSpec, bucket string, matches func(path string) bool) bool {
	includes := func(s *pb.Source) bool {
		return slices.ContainsFunc(s.GetFiles(), func(pattern string) bool {
			start := s.GetFolder()
			if location.IsAbs(pattern) {
				start = pattern
			}
			if location.Parse(start).Bucket != bucket {
				return false
			}
			// Expand each pattern separately, so that an invalid one doesn't hide the matches of the
			// others. Errors are ignored here, because the job reports them when it starts.
			found, _ := source.ListWithoutStats(
				ctx,
				&pb.Source{Folder: s.GetFolder(), Files: []string{pattern}, Hidden: s.GetHidden()},
				source.Options{IncludeUncommitted: true},
			)
			return slices.ContainsFunc(found, func(f *workpb.Fragment) bool { return matches(f.GetPath()) })
		})
	}
	return includes(spec.GetSource()) ||
		slices.ContainsFunc(catalog.JobTables(ctx, spec), func(t *workpb.Table) bool { return includes(t.GetSource()) })
}

// allowsOverwrite reports whether the file at path may be replaced.
func (rule overwriteRule) allowsOverwrite(path string) bool {
	if info, err := os.Stat(path); err == nil && info.Size() == 0 {
		return true
	}
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()
	return rule.canReplaceContent(file)
}

// maxJSONMessageBytes is the maximum number of bytes that overwriteOwnOutputRule reads to decode a file's first JSON
// message. The limit is enough for the largest message: a dead letter with a fully escaped 1 MiB
// record.
const maxJSONMessageBytes = 16 << 20

// overwriteOwnOutputRule returns a rule that lets a flag such as --events overwrite its own output from an earlier run.
// Such a file starts with a JSON message of type M.
//
// The function isComplete checks that the message has its essential fields, because {} is valid for
// every type. The parameter name describes the output in error messages, as in "events".
func overwriteOwnOutputRule[M any, P interface {
	*M
	proto.Message
}](name string, isComplete func(P) bool) overwriteRule {
	replaceable := func(content io.Reader) bool {
		var first json.RawMessage
		message := P(new(M))
		return json.NewDecoder(io.LimitReader(content, maxJSONMessageBytes)).Decode(&first) == nil &&
			protojson.Unmarshal(first, message) == nil && isComplete(message)
	}
	return overwriteRule{replaceable, " and doesn't hold " + name + ": name another file after the flag, or delete this one"}
}

// truncateOnce removes the content that the file had when it was opened. Later calls do nothing.
func (f *flagOutputFile) truncateOnce() error {
	if !f.needsTruncate {
		return nil
	}
	f.needsTruncate = false
	fileperm.RestrictToOwner(f.file)
	return f.file.Truncate(0)
}

// Write writes p to the file. The first call discards the file's old content.
func (f *flagOutputFile) Write(p []byte) (int, error) {
	if err := f.truncateOnce(); err != nil {
		return 0, err
	}
	return f.file.Write(p)
}

// syncContent makes the data written to a regular file durable. It does nothing for a nil flagOutputFile.
func (f *flagOutputFile) syncContent() error {
	if f == nil || !f.isRegular {
		return nil
	}
	return f.file.Sync()
}

// Close closes the file. It also removes the file if this command created it and never wrote to it.
// Closing a nil flagOutputFile does nothing.
func (f *flagOutputFile) Close() error {
	if f == nil {
		return nil
	}
	if target, err := filepath.EvalSymlinks(f.file.Name()); err == nil && f.wasCreated && f.needsTruncate {
		os.Remove(target)
	}
	return f.file.Close()
}
