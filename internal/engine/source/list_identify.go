package source

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// An incremental job must recognize the files that it has already read, even if they were renamed, compressed or
// reached through another link. Package fileid makes those decisions, and this file gives it access to the listed files
// and their content.

// InputFolderSet describes a source's paths and patterns in the form that package fileid needs.
type InputFolderSet struct {
	// Folders lists the folders that the source's paths and patterns refer to, without duplicates.
	Folders []*bookmarkpb.InputFolder
	// ResolvedPaths maps each folder's path, as it appears in the listing, to the path with all links resolved.
	ResolvedPaths map[string]string

	options Options
}

// NewInputFolderSet finds the folders that a source's paths and patterns refer to. The listed files show whether a path
// is a file or a folder. They also show whether a path with special characters is a pattern or a literal name.
func NewInputFolderSet(src *pb.Source, listed []*workpb.Fragment, o Options) *InputFolderSet {
	set := &InputFolderSet{ResolvedPaths: map[string]string{}, options: o}

	isFile := make(map[string]bool, len(listed)) // maps each file to true, and its parent folders to false
	for _, f := range listed {
		for path := f.GetPath(); ; path = path[:max(strings.LastIndexByte(path, '/'), 0)] {
			if _, known := isFile[path]; known {
				break
			}
			isFile[path] = path == f.GetPath()
		}
	}

	workDir, _ := filepath.Abs(JoinSourceFolder(src, ".")) // ignore the error: the listing has already reported it
	absolute := func(path string) string {
		if location.IsAbs(path) {
			return path
		}
		return location.Join(workDir, path)
	}

	for _, entry := range src.GetFiles() {
		spelling := location.Clean(entry)
		file, exists := isFile[absolute(spelling)]
		// Reduce a file to its folder, and a pattern to the folder before its first wildcard.
		if at := strings.IndexAny(spelling, globMetaChars); file {
			spelling = location.Dir(spelling)
		} else if !exists && at >= 0 {
			spelling = location.Dir(spelling[:at] + "*")
		}

		folder := strings.TrimSuffix(absolute(spelling), "/")
		if _, known := set.ResolvedPaths[folder]; !known {
			set.ResolvedPaths[folder] = o.ResolveSymlinks(folder)
			set.Folders = append(set.Folders, &bookmarkpb.InputFolder{Path: set.ResolvedPaths[folder], Spelling: spelling, OfFiles: file})
		}
	}
	return set
}

// ResolveSymlinks resolves the links in an absolute path. It resolves only the leading part of the path that exists
// within the data roots.
func (o Options) ResolveSymlinks(path string) string {
	if !filepath.IsAbs(path) || path == "/" || o.hasUploadedInputs() {
		return path
	}
	if real, err := o.Roots.Real(path); err == nil {
		return real
	}
	return filepath.Join(o.ResolveSymlinks(filepath.Dir(path)), filepath.Base(path))
}

// BookmarkPath returns the path under which a bookmark records a listed file.
func (s *InputFolderSet) BookmarkPath(f *workpb.Fragment) string {
	if folder, _ := fileid.DeepestEnclosingFolder(s.ResolvedPaths, f.GetPath()); s.ResolvedPaths[folder] != folder {
		return s.ResolvedPaths[folder] + f.GetPath()[len(folder):]
	}
	return f.GetPath()
}

// FileIDListing returns a fileid.Listing of the given files, in the same order. The files must belong to these inputs,
// and must have their sizes and times; see Options.FillFileStats.
func (s *InputFolderSet) FileIDListing(ctx context.Context, fragments []*workpb.Fragment) fileid.Listing {
	o := s.options.withThreadCountFor(fragments)
	l := fileid.Listing{InputFolders: s.Folders, Files: make([]fileid.File, len(fragments))}
	for i, f := range fragments {
		l.Files[i] = fileid.File{Path: s.BookmarkPath(f), Version: FileVersion(f), Size: f.GetSizeBytes()}
	}

	l.IsRenameImpossible = o.newDistinctFilesCheck(ctx, l.Files)
	l.ForEachParallel = func(n int, f func(int) error) error { return o.runInParallel(ctx, n, f) }
	l.Open = func(i int) (fileid.OpenedFile, error) { return openIfUnchanged(ctx, AllowAppends(fragments[i]), o) }
	l.Decompress = func(i int, start []byte) fileid.OpenedFile {
		if detectCompression(start) == pb.Compression_COMPRESSION_NONE {
			return nil
		}
		f := proto.CloneOf(fragments[i])
		f.Compression = detectCompression(start)
		return &decompressingReaderAt{ctx: ctx, fragment: f, options: o}
	}
	return l
}

// newDistinctFilesCheck returns a function that examines an apparent rename. The function returns true if the two paths
// are really different files. They are different if the old file still exists and was merely not listed, or if the
// paths have different partition values.
func (o Options) newDistinctFilesCheck(ctx context.Context, files []fileid.File) func(from, to string) (bool, error) {
	listed := make(map[string]bool, len(files))
	for _, f := range files {
		listed[f.Path] = true
	}
	partitions := func(path string) []string {
		return slices.DeleteFunc(strings.Split(location.Dir(path), "/"), func(name string) bool { return !isPartitionFolder(name) })
	}
	return func(from, to string) (bool, error) {
		a := partitions(from)
		b := partitions(to)
		if otherValues := len(a) == len(b) && !slices.Equal(a, b); otherValues || listed[from] {
			return otherValues, nil
		}
		return o.IsNonEmptyFile(ctx, from)
	}
}

// IsNonEmptyFile reports whether a file exists and is not empty. It fails only for a bucket that doesn't answer.
func (o Options) IsNonEmptyFile(ctx context.Context, path string) (bool, error) {
	f, err := WithCurrentStats(ctx, &workpb.Fragment{Path: path, Name: path}, o.Roots)
	if errors.Is(err, bucket.ErrUnavailable) {
		return false, err
	}
	return err == nil && f.GetSizeBytes() > 0, nil
}

// MayBeUncompressedCopy reports whether file f may be the uncompressed original of archive. It compares the first bytes
// of their content. The archive may still be incomplete, so only its readable bytes are compared.
func (s *InputFolderSet) MayBeUncompressedCopy(ctx context.Context, f, archive *workpb.Fragment) bool {
	const comparedBytes = 32 << 10
	start := func(content fileid.OpenedFile) []byte {
		defer content.Close()
		text := make([]byte, comparedBytes)
		n, _ := content.ReadAt(text, 0) // ignore the error: the batch that reads the file reports it
		return text[:n]
	}

	archive = proto.CloneOf(archive)
	archive.Compression, _ = jobspec.CutCompressionSuffix(archive.GetPath())
	file, err := openIfUnchanged(ctx, AllowAppends(f), s.options)
	return err != nil || bytes.HasPrefix(start(file), start(&decompressingReaderAt{ctx: ctx, fragment: archive, options: s.options}))
}

// CheckPrefixUnchanged fails unless a fragment's file still begins with the known bytes.
func CheckPrefixUnchanged(ctx context.Context, f *workpb.Fragment, known *bookmarkpb.KnownFile, in *dataroots.Roots) error {
	now, err := WithCurrentStats(ctx, AllowAppends(f), in)
	if err != nil || FileVersion(now) == fileid.WithoutChangeTime(known.GetVersion()) {
		return wrapOpenError(f, err) // nil if the version is unchanged
	}

	file, err := openIfUnchanged(ctx, now, Options{Roots: in})
	if err != nil {
		return err
	}
	defer file.Close()
	if begins, err := fileid.MatchesFingerprint(file, known.GetRead()); !begins {
		return cmp.Or(err, FileChangedError(f))
	}
	return nil
}

// decompressingReaderAt gives random access to a compressed file's content. To go back to an earlier offset, it
// decompresses from the start again.
type decompressingReaderAt struct {
	ctx      context.Context
	fragment *workpb.Fragment
	options  Options
	content  *decompressor // nil before the first read
}

// ReadAt treats corrupt data as the end of the file. The corruption is reported later, by the batch that reads the
// file.
func (d *decompressingReaderAt) ReadAt(p []byte, at int64) (int, error) {
	n, err := d.seekAndRead(p, at)
	if failed, ok := errors.AsType[*processor.Failure](err); ok && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		err = io.EOF
	}
	return n, err
}

func (d *decompressingReaderAt) seekAndRead(p []byte, at int64) (n int, err error) {
	if d.content == nil || at < d.content.contentOffset {
		d.Close()
		d.content, err = openDecompressor(d.ctx, d.fragment, d.options)
		if err != nil {
			return 0, err
		}
	}
	if _, err := io.CopyN(io.Discard, cancellableReader{d.ctx, d.content}, at-d.content.contentOffset); err != nil {
		return 0, err
	}
	return protocol.ReadChunk(d.content, p)
}

func (d *decompressingReaderAt) Close() error {
	if d.content == nil {
		return nil
	}
	return d.content.Close()
}
