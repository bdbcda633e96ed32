package runner

import (
	"archive/zip"
	"cmp"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/store"
)

// A saved run is one zip file in the user's state folder, named after its ID. It holds a manifest, the
// coordinator's state, and the outputs of the finished batches. A process locks the file that it uses.

const (
	// maxSavedBytes limits all saved runs together, and maxSavedAge limits each one's age.
	maxSavedBytes = 1 << 30
	maxSavedAge   = 7 * 24 * time.Hour

	savedFolderName           = "runs"
	manifestEntry, stateEntry = "manifest", "state"
)

// manifest describes a saved run.
type manifest struct {
	// Args and WorkDir are the run's command line and working directory.
	Args    []string
	WorkDir string

	Done        string // the progress, such as "3 of 8 files"
	Version     string
	Definition  string // see savingRun.definition
	Fingerprint fingerprint
	// Job is the job's ID. Output is the absolute path of its output folder, if it has one.
	Job, Output string
	// Written is the fileVersion of the output file that the run has written, if any.
	Written string
}

// SavedRun is a saved run that this process has locked.
type SavedRun struct {
	manifest
	file    *os.File
	archive *zip.Reader
}

var (
	savedID  = regexp.MustCompile(`^[a-z0-9]{1,32}$`)
	errInUse = errors.New("another process is continuing it")
)

// savedFolder returns the folder of the saved runs, which may not exist.
func savedFolder() (string, error) {
	state, err := store.StateFolder()
	if err != nil {
		return "", err
	}
	return filepath.Abs(filepath.Join(state, savedFolderName))
}

// OpenSaved opens the saved run with an ID. The caller closes it.
func OpenSaved(id string) (*SavedRun, error) {
	if !savedID.MatchString(id) {
		return nil, invalid("--continue needs the ID that the earlier run has printed, not %q", id)
	}
	folder, err := savedFolder()
	if err != nil {
		return nil, err
	}
	pruneSaved(folder, maxSavedBytes, nil)
	s, err := openSaved(filepath.Join(folder, id))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, invalid("there is no saved run %s in %s: it has finished, is older than 7 days, or has made room for a later run; start the job again", id, folder)
	} else if err != nil {
		return nil, invalid("can't continue the run %s: %v", id, err)
	}
	return s, nil
}

func openSaved(path string) (*SavedRun, error) {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	s := &SavedRun{file: file}
	if err := cmp.Or(lock(file), s.readManifest()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return s, nil
}

// lock locks a file until it is closed. On a file system without locks, it does nothing.
func lock(file *os.File) error {
	if errors.Is(syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		return errInUse
	}
	return nil
}

func (s *SavedRun) readManifest() error {
	info, err := s.file.Stat()
	if err != nil {
		return err
	}
	if s.archive, err = zip.NewReader(s.file, info.Size()); err != nil {
		return s.damaged(err)
	}
	return s.decode(manifestEntry, &s.manifest)
}

func (s *SavedRun) decode(name string, to any) error {
	entry, err := s.archive.Open(name)
	if err != nil {
		return s.damaged(err)
	}
	defer entry.Close()
	if err = gob.NewDecoder(entry).Decode(to); err == nil {
		_, err = io.Copy(io.Discard, entry) // the checksum is verified at the end
	}
	if err != nil {
		return s.damaged(err)
	}
	return nil
}

func (s *SavedRun) damaged(err error) error {
	return fmt.Errorf("%s is damaged (%v): start the job again", s.file.Name(), err)
}

// Wrote reports whether a file holds the run's partial result, which its continuation may replace. The run
// may be nil.
func (s *SavedRun) Wrote(path string) bool {
	return s != nil && s.Written != "" && s.Written == outputVersion(path)
}

// outputVersion is fileVersion for a file that may be in a bucket.
func outputVersion(path string) string {
	if !location.IsURL(path) {
		return fileVersion(path)
	}
	var anywhere *roots.Roots
	b, key, err := anywhere.Bucket(path)
	if err != nil {
		return ""
	}
	o, _ := b.Stat(context.Background(), key) // without a version, the user needs --overwrite
	return o.Version
}

// Close unlocks the run.
func (s *SavedRun) Close() error { return s.file.Close() }

// remove deletes the run and its uncommitted output files.
func (s *SavedRun) remove() error {
	return errors.Join(discardOutput(s.Job, s.Output), os.Remove(s.file.Name()))
}

// pruneSaved removes the saved runs that are too old, the oldest ones beyond a total size, and those
// that are superseded, unless that function is nil. It ignores errors, because the next run tries again.
func pruneSaved(folder string, maxBytes int64, superseded func(*SavedRun) bool) {
	entries, _ := os.ReadDir(folder)
	var files []fs.FileInfo
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil && info.Mode().IsRegular() {
			files = append(files, info)
		}
	}
	slices.SortFunc(files, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })
	for _, info := range files {
		maxBytes -= info.Size()
		path, expired := filepath.Join(folder, info.Name()), maxBytes < 0 || time.Since(info.ModTime()) > maxSavedAge
		if !expired && superseded == nil {
			continue
		}
		switch s, err := openSaved(path); {
		case err == nil:
			if expired || superseded(s) {
				_ = s.remove()
			}
			_ = s.Close()
		case expired && !errors.Is(err, errInUse):
			_ = os.Remove(path)
		}
	}
}

// errTooLarge means that a run's finished batches exceed maxSavedBytes.
var errTooLarge = errors.New("they are larger than 1 GiB")

// writeSaved creates or replaces a saved run atomically.
func writeSaved(id string, m *manifest, remains embedded.Remains) error {
	size := int64(len(remains.Saved.Snapshot))
	for _, o := range remains.Objects {
		size += o.GetObjectBytes()
	}
	if size > maxSavedBytes-maxSavedBytes/100 { // the rest is for the manifest and the zip format
		return errTooLarge
	}
	folder, err := store.MakeStateFolder(savedFolderName)
	if err != nil {
		return err
	}
	file, err := os.CreateTemp(folder, id+".")
	if err != nil {
		return err
	}
	defer file.Close()
	if err = cmp.Or(writeArchive(file, m, remains), file.Sync()); err == nil {
		err = os.Rename(file.Name(), filepath.Join(folder, id))
	}
	if err != nil {
		return errors.Join(err, os.Remove(file.Name()))
	}
	pruneSaved(folder, maxSavedBytes, nil)
	return nil
}

func writeArchive(to io.Writer, m *manifest, remains embedded.Remains) error {
	archive := zip.NewWriter(to)
	for name, value := range map[string]any{manifestEntry: m, stateEntry: remains.Saved} {
		entry, err := archive.CreateHeader(&zip.FileHeader{Name: name})
		if err == nil {
			err = gob.NewEncoder(entry).Encode(value)
		}
		if err != nil {
			return err
		}
	}
	for _, o := range remains.Objects {
		entry, err := archive.CreateHeader(&zip.FileHeader{Name: o.GetObject()})
		if err != nil {
			return err
		}
		content, err := remains.Store.Read(context.Background(), o.GetObject(), 0, -1)
		if err != nil {
			return err
		}
		_, err = io.Copy(entry, content)
		if err = cmp.Or(err, content.Close()); err != nil {
			return err
		}
	}
	return archive.Close()
}
