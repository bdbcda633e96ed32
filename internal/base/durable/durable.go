// Package durable decides how a local file is published, so that it survives a power cut once a command has reported
// success. It serves output files, keys and logins. The store and the sinks have their own code, because they work
// within confined roots.
//
// A file is written as a PendingFile, which readers cannot see. Publishing syncs the content, gives the file its name,
// and syncs the folder. Without the first sync a power cut could leave an empty file, and without the last it could
// bring back the previous one.
//
// Paths are never cleaned, because ".." after a symbolic link refers to the parent of the link's target.
package durable

import (
	"cmp"
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// TempPrefix begins a temporary file's name. The dot hides the file from the input patterns of jobs.
const TempPrefix = ".millrace-"

// IfExists specifies what happens when a file is published under a name that is taken.
type IfExists int

const (
	// FailIfExists keeps the existing file, and fails with an error that matches fs.ErrExist.
	FailIfExists IfExists = iota
	// ReplaceIfExists replaces the existing file atomically.
	ReplaceIfExists
)

// PendingFile is a temporary file that appears at its destination when it is published.
type PendingFile struct {
	*os.File
	targetPath string
	tempPath   string
	isUnnamed  bool // the file was opened with O_TMPFILE, and Publish links it to tempPath
}

// NewPendingFile creates a temporary file that will become the file at path, with the given mode before the umask. The
// caller must close the pending file, and must pass an absolute path if the working directory may change in the
// meantime.
func NewPendingFile(path string, mode fs.FileMode) (*PendingFile, error) {
	folder, _ := filepath.Split(path)
	tempPath := folder + TempPrefix + rand.Text()
	if file, ok := createUnnamed(folder+".", mode); ok {
		return &PendingFile{File: file, targetPath: path, tempPath: tempPath, isUnnamed: true}, nil
	}

	file, err := os.OpenFile(tempPath, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return nil, &fs.PathError{Op: "create", Path: path, Err: errors.Unwrap(err)}
	}
	return &PendingFile{File: file, targetPath: path, tempPath: tempPath}, nil
}

// Publish moves the file to its destination, and returns once its content and its name are durable. After an error, the
// destination is either unchanged or contains the whole content.
func (f *PendingFile) Publish(ifExists IfExists) error {
	if err := f.Sync(); err != nil {
		return err
	}
	if err := f.moveIntoPlace(ifExists); err != nil {
		return err
	}

	// Linking has changed the file's link count, which a sync of the folder need not cover. On journaling file
	// systems this second sync also commits the new name, which matters if the folder cannot be synced.
	if err := f.Sync(); err != nil {
		return err
	}
	return SyncParent(f.targetPath)
}

// moveIntoPlace gives the file its final name. A rename would replace an existing file, so FailIfExists uses a hard
// link where possible.
func (f *PendingFile) moveIntoPlace(ifExists IfExists) error {
	if f.isUnnamed {
		if err := linkUnnamed(f.File, f.tempPath); err != nil {
			return &fs.PathError{Op: "create", Path: f.targetPath, Err: err}
		}
	}
	if ifExists == ReplaceIfExists {
		return os.Rename(f.tempPath, f.targetPath)
	}

	if err := os.Link(f.tempPath, f.targetPath); err == nil {
		_ = os.Remove(f.tempPath) // Close tries again
		return nil
	}
	// Either the destination exists, or the file system lacks hard links and needs a rename.
	if _, err := os.Lstat(f.targetPath); err == nil {
		return &fs.PathError{Op: "create", Path: f.targetPath, Err: fs.ErrExist}
	}
	return os.Rename(f.tempPath, f.targetPath)
}

// Close closes the file, and discards it unless it was published.
func (f *PendingFile) Close() {
	f.File.Close()
	os.Remove(f.tempPath)
}

// WriteFile publishes a file with the given content.
func WriteFile(path string, content []byte, mode fs.FileMode, ifExists IfExists) error {
	file, err := NewPendingFile(path, mode)
	if err != nil {
		return err
	}
	defer file.Close()

	if _, err := file.Write(content); err != nil {
		return err
	}
	return file.Publish(ifExists)
}

// MkdirAll is like os.MkdirAll, but also syncs the parent of each folder that it creates.
func MkdirAll(path string, mode fs.FileMode) error {
	var missing []string
	for folder := path; folder != parentDir(folder); folder = parentDir(folder) {
		if _, err := os.Stat(folder); !errors.Is(err, fs.ErrNotExist) {
			break
		}
		missing = append(missing, folder)
	}

	if err := os.MkdirAll(path, mode); err != nil {
		return err
	}
	for _, folder := range missing {
		if err := SyncParent(folder); err != nil {
			return err
		}
	}
	return nil
}

// SyncParent syncs the folder that contains path, which makes the creation, renaming or removal of path durable. It
// skips a folder that the user may write but not read, and one whose file system cannot sync folders, because
// failing there would make such folders unusable.
func SyncParent(path string) error {
	folder, err := os.Open(parentDir(path))
	if errors.Is(err, fs.ErrPermission) {
		return nil
	}
	if err != nil {
		return err
	}
	defer folder.Close()

	err = folder.Sync()
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

func parentDir(path string) string {
	parent, _ := filepath.Split(strings.TrimRight(path, "/"))
	return cmp.Or(parent, ".")
}
