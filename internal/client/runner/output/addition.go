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
		abs = resolveFolder(path)
	}
	name := location.Redacted(abs)
	if !utf8.ValidString(name) {
		name = url.PathEscape(name)
	}
	if len(name) > jobspec.MaxKeyBytes {
		prefix := fmt.Sprintf("%.16x...", sha256.Sum256([]byte(name)))
		name = prefix + strings.ToValidUTF8(name[len(name)-jobspec.MaxKeyBytes+len(prefix):], "")
	}
	return name
}

// resolveFolder returns a file's absolute path, with the symbolic links in its folder resolved. It doesn't clean the
// path first, because ".." after a link refers to the parent of the link's target.
func resolveFolder(path string) string {
	if workDir, err := os.Getwd(); err == nil && !filepath.IsAbs(path) {
		path = workDir + "/" + path
	}
	folder, file := filepath.Split(path)
	resolved, _ := filepath.EvalSymlinks(folder) // empty for a missing folder, in which the file can't be created
	return filepath.Join(cmp.Or(resolved, folder), file)
}

// receipt describes a version of an output file. It is zero for a missing file.
type receipt struct {
	Bytes  int64
	Sum    string // the checksum of the content
	Format string
	Header string // the hash of the CSV header, if there is one
}

func (r receipt) encode() []byte {
	text, _ := json.Marshal(r) // can't fail, because r has only strings and a number
	return text
}

// addition is the next version of an incremental job's output file, while it is being written.
type addition struct {
	draft
	path       string // as the user typed it
	startsOver bool
	// namesBookmark means that the bookmark is named after the file, which must therefore contain the result of all
	// runs. With a --key, the user may instead move the file away between runs.
	namesBookmark bool

	committed receipt // the version of the file that the bookmark has recorded
	found     string  // the checksum of the file that the draft replaces
	kept      receipt // the part of the existing file that is copied to the start of the draft
	written   receipt
	sum       hash.Hash

	header []byte // the result's CSV header so far; nil once it is complete, or if there is none
}

// Continue prepares the output for the result of an incremental job, after the job has been planned. The result is
// appended to the rows of earlier runs, or replaces their totals. It returns an error if earlier runs wrote to a
// file but w doesn't.
func (w *Writer) Continue(b *pb.JobBookmark) error {
	if w.file == nil {
		if len(b.GetReceipt()) > 0 && !b.GetStartsOver() {
			return &api.Error{Code: api.Conflict, Message: "earlier runs with this --key wrote to a file, which would miss " +
				"the new input: name that file with -o, or choose another --key"}
		}
		w.showsAll = true
		return nil
	}
	a := &addition{draft: w.file.draft, path: w.file.path, startsOver: b.GetStartsOver()}
	a.namesBookmark = bookmark.PrefixOf(b.GetId()) == bookmark.Prefix(BookmarkName(a.path))
	// Ignore the error. A receipt from another kind of client is left empty, and so matches no file.
	_ = json.Unmarshal(b.GetReceipt(), &a.committed)
	if err := a.findKept(); err != nil {
		return err
	}
	a.written.Format = w.Format
	isGone := a.found == "" && a.committed.Bytes > 0 && !a.startsOver
	switch {
	case isGone && a.namesBookmark:
		return a.needsRebuild("it was deleted or emptied after the last run")
	case b.GetReplacesResult():
		a.kept = receipt{}
	case a.kept.Bytes == 0 && a.committed.Bytes > 0:
		w.note(note.FileMissing.New("file", a.path))
	case a.kept.Bytes == 0, b.GetNothingNew():
	case a.kept.Format != w.Format:
		return a.cannotGrow("it has another format")
	case !w.canAppend():
		return a.cannotGrow("only a folder can take more rows in the format " + w.Format)
	}
	if b.GetNothingNew() {
		return nil
	}
	w.file.draft = a
	w.file.addition = a
	return a.truncate()
}

// Confirm completes the delivery of an incremental job's result. It passes the size and checksum of the output
// file (the receipt) to the function commit, which must commit the job's bookmark. Confirm then removes the undo
// files.
func (w *Writer) Confirm(commit func(receipt []byte) error) error {
	if w.file == nil {
		return commit(nil)
	}
	a := w.file.addition
	if err := commit(a.written.encode()); err != nil {
		return err
	}
	a.remove(a.undoName(a.found))
	a.remove(a.undoName(a.written.Sum))
	return nil
}

// findKept determines which part of the existing output file was committed by earlier runs, and must be kept. It
// sets a.found and a.kept.
func (a *addition) findKept() (err error) {
	a.found, err = a.currentSum()
	switch {
	case err != nil, a.found == "":
		return err
	case a.found == a.committed.Sum:
		a.kept = a.committed
		return nil
	}
	undo, err := a.open(a.undoName(a.found))
	if errors.Is(err, fs.ErrNotExist) {
		return a.differs()
	} else if err != nil {
		return err
	}
	defer undo.Close()
	const maxUndoBytes = 1 << 10
	return json.NewDecoder(io.LimitReader(undo, maxUndoBytes)).Decode(&a.kept)
}

// currentSum returns the checksum of the output file. It returns "" if the file is missing or empty, or may be
// overwritten.
func (a *addition) currentSum() (string, error) {
	if a.startsOver {
		return "", nil
	}
	content, err := a.open("")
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
	return shortSum(sum), nil
}

func shortSum(h hash.Hash) string { return fmt.Sprintf("%.16x", h.Sum(nil)) }

// undoName names the undo file for a version of the output.
func (a *addition) undoName(sum string) string {
	return fmt.Sprintf("%sundo-%.16x", durable.TempPrefix, sha256.Sum256(fmt.Appendln(nil, location.Base(a.path), a.committed.Sum, sum)))
}

// Write implements draft.
func (a *addition) Write(p []byte) (int, error) {
	a.sum.Write(p)
	return a.draft.Write(p)
}

// truncate discards this run's rows from the draft, and leaves only the rows of earlier runs.
func (a *addition) truncate() error {
	a.sum = sha256.New()
	a.written.Header = a.kept.Header
	if err := a.draft.truncate(); err != nil || a.kept.Bytes == 0 {
		return err
	}
	earlier, err := a.open("")
	if err != nil {
		return err
	}
	defer earlier.Close()
	_, err = io.CopyN(a, earlier, a.kept.Bytes)
	return err
}

// skipHeader takes the next bytes of the result, and returns the bytes to write. It removes the result's CSV
// header if the file already has that header.
func (a *addition) skipHeader(p []byte) ([]byte, error) {
	for a.header != nil && len(p) > 0 {
		end := cmp.Or(bytes.IndexByte(p, '\n')+1, len(p))
		header := append(a.header, p[:end]...)
		a.header = header
		p = p[end:]
		if header[len(header)-1] != '\n' || bytes.Count(header, []byte(`"`))%2 == 1 {
			continue
		}
		a.header = nil
		a.written.Header = fmt.Sprintf("%.8x", sha256.Sum256(header))
		if a.kept.Header == "" {
			return append(header, p...), nil
		} else if a.kept.Header != a.written.Header {
			return nil, a.cannotGrow("the columns have changed")
		}
	}
	return p, nil
}

func (a *addition) commit() (_ int64, err error) {
	if now, err := a.currentSum(); err != nil || now != a.found {
		return 0, cmp.Or(err, a.differs())
	}
	a.written.Sum = shortSum(a.sum)
	if err := a.put(a.undoName(a.written.Sum), a.kept.encode()); err != nil {
		return 0, err
	}
	a.written.Bytes, err = a.draft.commit()
	return a.written.Bytes - a.kept.Bytes, err
}

func (a *addition) differs() error {
	if a.namesBookmark && a.committed.Sum == "" {
		return a.needsRebuild("no earlier run is known to have written it (if one did, use that run's --key or store)")
	}
	if a.namesBookmark {
		return a.needsRebuild("it was written or changed by something other than this job's earlier runs")
	}
	return conflict(note.FileDiffers.New("file", a.path))
}

func (a *addition) needsRebuild(reason string) error {
	return conflict(note.FileNeedsRebuild.New("file", a.path, "reason", reason))
}

func (a *addition) cannotGrow(reason string) error {
	if a.namesBookmark {
		return a.needsRebuild(reason)
	}
	return conflict(note.FileCannotGrow.New("file", a.path, "reason", reason))
}

func conflict(n *pb.Note) error { return &api.Error{Code: api.Conflict, Message: n.GetText(), Note: n} }
