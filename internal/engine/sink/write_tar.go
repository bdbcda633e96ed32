package sink

import (
	"archive/tar"
	"cmp"
	"io"
	"io/fs"
	"path/filepath"
	"syscall"

	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
)

// A program's output may be a single file or a whole folder. This file represents both as a sequence of tar entries, so
// that the same code stages a local output and one that an SSH host sends as an archive.

// copiedEntry describes a file, or a folder with its content.
type copiedEntry struct {
	isFolder   bool
	totalBytes int64 // the total size of the files
}

// walkAsTarEntries calls visit for a single file, or for a folder and everything in it. The top entry is passed with
// the name ".".
func walkAsTarEntries(from *sandboxdir.Folder, top string, visit func(*tar.Header, io.Reader) error) (found copiedEntry, _ error) {
	err := fs.WalkDir(from, top, func(name string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		file, info, err := from.OpenFile(name)
		if err != nil {
			return err
		}
		defer file.Close()

		h := &tar.Header{
			Name:     "." + name[len(top):],
			Typeflag: tar.TypeDir,
			Mode:     int64(info.Mode().Perm()),
			ModTime:  info.ModTime(),
			Format:   tar.FormatPAX,
		}
		if !info.IsDir() {
			h.Typeflag = tar.TypeReg
			h.Size = info.Size()
		}
		if name == top {
			found.isFolder = info.IsDir()
		}
		found.totalBytes += h.Size
		return visit(h, file)
	})
	return found, err
}

// writeTarArchive writes a file or a folder as a tar archive.
func writeTarArchive(to io.Writer, from *sandboxdir.Folder, top string) (copiedEntry, error) {
	archive := tar.NewWriter(to)
	found, err := walkAsTarEntries(from, top, func(h *tar.Header, content io.Reader) error {
		if err := archive.WriteHeader(h); err != nil {
			return err
		}
		_, err := io.CopyN(archive, content, h.Size)
		return err
	})
	if err != nil {
		return copiedEntry{}, err
	}
	return found, archive.Close()
}

// stageTarArchive stages the content of an archive that writeTarArchive has written.
func (d diskNamedStager) stageTarArchive(as string, from io.Reader) error {
	for archive := tar.NewReader(from); ; {
		h, err := archive.Next()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if err := d.stageTarEntry(as, h, archive); err != nil {
			return err
		}
	}
}

// stageTarEntry stages one entry of a tar archive: a folder, or a file with its permissions and modification time. The
// entry may come from an untrusted host of `run --ssh`.
func (d diskNamedStager) stageTarEntry(as string, h *tar.Header, content io.Reader) error {
	path := filepath.Join(d.stagingDir, as, h.Name)
	if !filepath.IsLocal(h.Name) || h.Typeflag != tar.TypeReg && h.Typeflag != tar.TypeDir {
		return d.output.forgedCommitError(h.Name)
	}

	// Remove any leftover with this name, because a restarted job reuses the names of its attempts.
	if h.Name == "." {
		if err := d.fsys.RemoveAll(path); err != nil {
			return err
		}
	}
	if h.Typeflag == tar.TypeDir {
		return d.fsys.Mkdir(path)
	}

	file, err := d.fsys.Create(path)
	if err != nil {
		return err
	}
	// Ignore errors here, because some file systems store neither permissions nor times.
	if info, err := file.Stat(); err == nil {
		// The new file's mode shows what the umask allows. Allow execution wherever it allows reading.
		allowed := info.Mode() | info.Mode()&0o444>>2
		_ = file.Chmod(fs.FileMode(h.Mode).Perm() & allowed)
	}
	_, err = io.CopyN(file, content, h.Size)
	modified := syscall.NsecToTimeval(h.ModTime.UnixNano())
	_ = syscall.Futimes(int(file.Fd()), []syscall.Timeval{modified, modified})
	syncErr := file.Sync()
	closeErr := file.Close()
	return cmp.Or(err, syncErr, closeErr)
}
