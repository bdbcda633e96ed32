package output

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// An incremental job appends to its output file in two steps. It first replaces the file with a longer one. It
// then commits its bookmark, which stores the new file's size and checksum (a receipt). Between the two steps, an
// undo file exists next to the output. After a crash, the undo file tells the next run which part of the output
// was committed. If the output doesn't match the receipt and has no undo file, the job assumes that the user wrote
// the file, and refuses to change it.

// BookmarkName returns the name of the bookmark for an output file whose job has no --key. The name is the file's
// absolute path, so that it is the same in any working directory. A device such as /dev/null has no name, because
// unrelated jobs would share its bookmark.
func BookmarkName(path string) string {
	abs, _ := location.Abs(path) // empty without a working directory, in which case the job needs a key
	if filepath.IsAbs(abs) {
		if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
			return ""
		}
		abs = resolveParentSymlinks(path)
	}

	name := location.Redacted(abs)
	if !utf8.ValidString(name) {
		name = url.PathEscape(name)
	}
	if len(name) > jobspec.MaxKeyBytes { // replace the start of the name with a hash of all of it
		prefix := fmt.Sprintf("%.16x...", sha256.Sum256([]byte(name)))
		name = prefix + strings.ToValidUTF8(name[len(name)-jobspec.MaxKeyBytes+len(prefix):], "")
	}
	return name
}

// resolveParentSymlinks returns a file's absolute path, with the symbolic links in its folder resolved. It doesn't
// clean the path first, because ".." after a link refers to the parent of the link's target.
func resolveParentSymlinks(path string) string {
	if workDir, err := os.Getwd(); err == nil && !filepath.IsAbs(path) {
		path = workDir + "/" + path
	}
	folder, file := filepath.Split(path)
	resolved, _ := filepath.EvalSymlinks(folder) // empty for a missing folder, in which the file can't be created
	return filepath.Join(cmp.Or(resolved, folder), file)
}

// fileVersion describes a version of an output file. It is zero for a missing file.
type fileVersion struct {
	Bytes  int64
	Sum    string // the checksum of the content
	Format string
	Header string // the hash of the CSV header, if there is one
}

func (v fileVersion) encode() []byte {
	text, _ := json.Marshal(v) // can't fail, because v has only strings and a number
	return text
}

// pendingAppend is the next version of an incremental job's output file, while it is being written.
type pendingAppend struct {
	pendingOutput
	path                string // as the user typed it
	discardsEarlierRuns bool
	// isBookmarkNamedAfterFile means that the bookmark is named after the file, which must therefore contain the result
	// of all runs. With a --key, the user may instead move the file away between runs.
	isBookmarkNamedAfterFile bool

	committedVersion fileVersion // the version of the file that the bookmark has recorded
	existingChecksum string      // the checksum of the file that the new version replaces
	retainedPrefix   fileVersion // the part of the existing file that is copied to the start of the new version
	newVersion       fileVersion
	contentHash      hash.Hash

	partialCSVHeader []byte // the result's CSV header so far; nil once it is complete, or if there is none
}

// PrepareIncremental prepares the output for the result of an incremental job, after the job has been planned. The
// result is appended to the rows of earlier runs, or replaces their totals. It returns an error if earlier runs wrote
// to a file but w doesn't.
func (w *Writer) PrepareIncremental(b *pb.JobBookmark) error {
	if w.file == nil {
		if len(b.GetReceipt()) > 0 && !b.GetStartsOver() {
			return &api.Error{Code: api.Conflict, Message: "earlier runs with this --key wrote to a file, which would miss " +
				"the new input: name that file with -o, or choose another --key"}
		}
		w.showsFullTable = true
		return nil
	}

	incremental := &pendingAppend{pendingOutput: w.file.pending, path: w.file.path, discardsEarlierRuns: b.GetStartsOver()}
	incremental.isBookmarkNamedAfterFile = bookmark.ExtractIDPrefix(b.GetId()) == bookmark.IDPrefixForName(BookmarkName(incremental.path))
	// Ignore the error. A receipt from another kind of client is left empty, and so matches no file.
	_ = json.Unmarshal(b.GetReceipt(), &incremental.committedVersion)
	if err := incremental.loadCommittedPrefix(); err != nil {
		return err
	}
	incremental.newVersion.Format = w.Format

	// Decide whether the rows of earlier runs can be kept and appended to.
	isGone := incremental.existingChecksum == "" && incremental.committedVersion.Bytes > 0 && !incremental.discardsEarlierRuns
	switch {
	case isGone && incremental.isBookmarkNamedAfterFile:
		return incremental.needsRebuildError("it was deleted or emptied after the last run")
	case b.GetReplacesResult():
		incremental.retainedPrefix = fileVersion{}
	case incremental.retainedPrefix.Bytes == 0 && incremental.committedVersion.Bytes > 0:
		w.addNote(note.FileMissing.New("file", incremental.path))
	case incremental.retainedPrefix.Bytes == 0, b.GetNothingNew(): // nothing to append to, or nothing to append
	case incremental.retainedPrefix.Format != w.Format:
		return incremental.cannotAppendError("it has another format")
	case !w.canAppend():
		return incremental.cannotAppendError("only a folder can take more rows in the format " + w.Format)
	}

	if b.GetNothingNew() {
		return nil
	}
	w.file.pending = incremental
	w.file.pendingAppend = incremental
	return incremental.truncate()
}

// ConfirmDelivery completes the delivery of an incremental job's result. It passes the size and checksum of the output
// file (the receipt) to the function commit, which must commit the job's bookmark. ConfirmDelivery then removes the
// undo files.
func (w *Writer) ConfirmDelivery(commit func(receipt []byte) error) error {
	if w.file == nil {
		return commit(nil)
	}

	incremental := w.file.pendingAppend
	if err := commit(incremental.newVersion.encode()); err != nil {
		return err
	}
	incremental.removeSibling(incremental.undoFileName(incremental.existingChecksum))
	incremental.removeSibling(incremental.undoFileName(incremental.newVersion.Sum))
	return nil
}

// loadCommittedPrefix determines which part of the existing output file was committed by earlier runs, and must be
// kept. It sets a.existingChecksum and a.retainedPrefix.
func (a *pendingAppend) loadCommittedPrefix() (err error) {
	a.existingChecksum, err = a.readOutputChecksum()
	switch {
	case err != nil, a.existingChecksum == "":
		return err
	case a.existingChecksum == a.committedVersion.Sum:
		a.retainedPrefix = a.committedVersion
		return nil
	}

	// The file isn't the committed version. Unless the user has changed it, a run has crashed and left an undo file.
	undo, err := a.openSibling(a.undoFileName(a.existingChecksum))
	if errors.Is(err, fs.ErrNotExist) {
		return a.fileChangedError()
	} else if err != nil {
		return err
	}
	defer undo.Close()

	const maxUndoBytes = 1 << 10
	return json.NewDecoder(io.LimitReader(undo, maxUndoBytes)).Decode(&a.retainedPrefix)
}

// readOutputChecksum returns the checksum of the output file. It returns "" if the file is missing or empty, or may be
// overwritten.
func (a *pendingAppend) readOutputChecksum() (string, error) {
	if a.discardsEarlierRuns {
		return "", nil
	}

	content, err := a.openSibling("")
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	} else if err != nil {
		return "", err
	}
	defer content.Close()

	sum := sha256.New()
	if n, err := io.Copy(sum, content); err != nil || n == 0 {
		return "", err
	}
	return shortChecksum(sum), nil
}

func shortChecksum(h hash.Hash) string { return fmt.Sprintf("%.16x", h.Sum(nil)) }

// undoFileName names the undo file for the version of the output that has the given checksum. The name also depends on
// the committed version, so an undo file no longer applies once the bookmark has advanced.
func (a *pendingAppend) undoFileName(sum string) string {
	return fmt.Sprintf("%sundo-%.16x", durable.TempPrefix, sha256.Sum256(fmt.Appendln(nil, location.Base(a.path), a.committedVersion.Sum, sum)))
}

// Write implements pendingOutput.
func (a *pendingAppend) Write(p []byte) (int, error) {
	a.contentHash.Write(p)
	return a.pendingOutput.Write(p)
}

// truncate discards this run's rows from the new version, and leaves only the rows of earlier runs.
func (a *pendingAppend) truncate() error {
	a.contentHash = sha256.New()
	a.newVersion.Header = a.retainedPrefix.Header
	if err := a.pendingOutput.truncate(); err != nil || a.retainedPrefix.Bytes == 0 {
		return err
	}

	earlier, err := a.openSibling("")
	if err != nil {
		return err
	}
	defer earlier.Close()
	_, err = io.CopyN(a, earlier, a.retainedPrefix.Bytes)
	return err
}

// stripDuplicateHeader takes the next bytes of the result, and returns the bytes to write. It removes the result's CSV
// header if the file already has that header.
func (a *pendingAppend) stripDuplicateHeader(p []byte) ([]byte, error) {
	for a.partialCSVHeader != nil && len(p) > 0 {
		end := cmp.Or(bytes.IndexByte(p, '\n')+1, len(p))
		header := append(a.partialCSVHeader, p[:end]...)
		a.partialCSVHeader = header
		p = p[end:]
		isInsideQuotes := bytes.Count(header, []byte(`"`))%2 == 1 // a column's name may contain a line break
		if header[len(header)-1] != '\n' || isInsideQuotes {
			continue
		}

		a.partialCSVHeader = nil
		a.newVersion.Header = fmt.Sprintf("%.8x", sha256.Sum256(header))
		if a.retainedPrefix.Header == "" {
			return append(header, p...), nil
		} else if a.retainedPrefix.Header != a.newVersion.Header {
			return nil, a.cannotAppendError("the columns have changed")
		}
	}
	return p, nil
}

// commit writes the undo file, and then replaces the output, in that order. It returns the number of bytes that this
// run has added. It fails if the output has changed while the job ran.
func (a *pendingAppend) commit() (_ int64, err error) {
	if now, err := a.readOutputChecksum(); err != nil || now != a.existingChecksum {
		return 0, cmp.Or(err, a.fileChangedError())
	}

	a.newVersion.Sum = shortChecksum(a.contentHash)
	if err := a.writeSibling(a.undoFileName(a.newVersion.Sum), a.retainedPrefix.encode()); err != nil {
		return 0, err
	}
	a.newVersion.Bytes, err = a.pendingOutput.commit()
	return a.newVersion.Bytes - a.retainedPrefix.Bytes, err
}

func (a *pendingAppend) fileChangedError() error {
	if a.isBookmarkNamedAfterFile && a.committedVersion.Sum == "" {
		return a.needsRebuildError("no earlier run is known to have written it (if one did, use that run's --key or store)")
	}
	if a.isBookmarkNamedAfterFile {
		return a.needsRebuildError("it was written or changed by something other than this job's earlier runs")
	}
	return conflictError(note.FileDiffers.New("file", a.path))
}

func (a *pendingAppend) needsRebuildError(reason string) error {
	return conflictError(note.FileNeedsRebuild.New("file", a.path, "reason", reason))
}

func (a *pendingAppend) cannotAppendError(reason string) error {
	if a.isBookmarkNamedAfterFile {
		return a.needsRebuildError(reason)
	}
	return conflictError(note.FileCannotGrow.New("file", a.path, "reason", reason))
}

func conflictError(n *pb.Note) error {
	return &api.Error{Code: api.Conflict, Message: n.GetText(), Note: n}
}
