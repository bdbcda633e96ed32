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
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Inputs describes a source's paths and patterns in the form that package fileid needs.
type Inputs struct {
	// Folders lists the folders that the source's paths and patterns refer to, without duplicates.
	Folders []*bookmarkpb.InputFolder
	// Real maps each folder's path, as it appears in the listing, to the path with all links resolved.
	Real map[string]string

	options Options
}

// InputsOf finds the folders that a source's paths and patterns refer to. The listed files show whether a path is
// a file or a folder. They also show whether a path with special characters is a pattern or a literal name.
func InputsOf(src *pb.Source, listed []*workpb.Fragment, o Options) *Inputs {
	in := &Inputs{Real: map[string]string{}, options: o}
	isFile := make(map[string]bool, len(listed)) // maps each file to true, and its parent folders to false
	for _, f := range listed {
		for path := f.GetPath(); ; path = path[:max(strings.LastIndexByte(path, '/'), 0)] {
			if _, known := isFile[path]; known {
				break
			}
			isFile[path] = path == f.GetPath()
		}
	}
	workDir, _ := filepath.Abs(Below(src, ".")) // ignore the error: the listing has already reported it
	absolute := func(path string) string {
		if location.IsAbs(path) {
			return path
		}
		return location.Join(workDir, path)
	}
	for _, entry := range src.GetFiles() {
		spelling := location.Clean(entry)
		file, exists := isFile[absolute(spelling)]
		if at := strings.IndexAny(spelling, metaCharacters); file {
			spelling = location.Dir(spelling)
		} else if !exists && at >= 0 {
			spelling = location.Dir(spelling[:at] + "*")
		}
		folder := strings.TrimSuffix(absolute(spelling), "/")
		if _, known := in.Real[folder]; !known {
			in.Real[folder] = o.RealPath(folder)
			in.Folders = append(in.Folders, &bookmarkpb.InputFolder{Path: in.Real[folder], Spelling: spelling, OfFiles: file})
		}
	}
	return in
}

// RealPath resolves the links in an absolute path. It resolves only the leading part of the path that exists
// within the data roots.
func (o Options) RealPath(path string) string {
	if !filepath.IsAbs(path) || path == "/" || o.uploaded() {
		return path
	}
	if real, err := o.Roots.Real(path); err == nil {
		return real
	}
	return filepath.Join(o.RealPath(filepath.Dir(path)), filepath.Base(path))
}

// Path returns the path under which a bookmark records a listed file.
func (in *Inputs) Path(f *workpb.Fragment) string {
	if folder, _ := fileid.Deepest(in.Real, f.GetPath()); in.Real[folder] != folder {
		return in.Real[folder] + f.GetPath()[len(folder):]
	}
	return f.GetPath()
}

// Identify returns a fileid.Listing of the given files, in the same order. The files must belong to these inputs,
// and must have their sizes and times; see Options.Measure.
func (in *Inputs) Identify(ctx context.Context, fragments []*workpb.Fragment) fileid.Listing {
	o := in.options.withThreadsFor(fragments)
	l := fileid.Listing{Inputs: in.Folders, Files: make([]fileid.File, len(fragments))}
	for i, f := range fragments {
		l.Files[i] = fileid.File{Path: in.Path(f), Version: VersionOf(f), Size: f.GetSizeBytes()}
	}
	l.RulesOutRename = o.renameRule(ctx, l.Files)
	l.Each = func(n int, f func(int) error) error { return o.each(ctx, n, f) }
	l.Open = func(i int) (fileid.Content, error) { return openChecked(ctx, MayGrow(fragments[i]), o) }
	l.Unpack = func(i int, start []byte) fileid.Content {
		if compressionOf(start) == pb.Compression_COMPRESSION_NONE {
			return nil
		}
		f := proto.CloneOf(fragments[i])
		f.Compression = compressionOf(start)
		return &unpacked{ctx: ctx, fragment: f, options: o}
	}
	return l
}

// renameRule returns a function that examines an apparent rename. The function returns true if the two paths are
// really different files. They are different if the old file still exists and was merely not listed, or if the
// paths have different partition values.
func (o Options) renameRule(ctx context.Context, files []fileid.File) func(from, to string) (bool, error) {
	listed := make(map[string]bool, len(files))
	for _, f := range files {
		listed[f.Path] = true
	}
	partitions := func(path string) []string {
		return slices.DeleteFunc(strings.Split(location.Dir(path), "/"), func(name string) bool { return !isPartition(name) })
	}
	return func(from, to string) (bool, error) {
		a := partitions(from)
		b := partitions(to)
		if otherValues := len(a) == len(b) && !slices.Equal(a, b); otherValues || listed[from] {
			return otherValues, nil
		}
		return o.HasContent(ctx, from)
	}
}

// HasContent reports whether a file exists and is not empty. It fails only for a bucket that doesn't answer.
func (o Options) HasContent(ctx context.Context, path string) (bool, error) {
	f, err := Current(ctx, &workpb.Fragment{Path: path, Name: path}, o.Roots)
	if errors.Is(err, bucket.ErrUnavailable) {
		return false, err
	}
	return err == nil && f.GetSizeBytes() > 0, nil
}

// MayBeOriginal reports whether file f may be the uncompressed original of archive. It compares the first bytes of
// their content. The archive may still be incomplete, so only its readable bytes are compared.
func (in *Inputs) MayBeOriginal(ctx context.Context, f, archive *workpb.Fragment) bool {
	const comparedBytes = 32 << 10
	start := func(content fileid.Content) []byte {
		defer content.Close()
		text := make([]byte, comparedBytes)
		n, _ := content.ReadAt(text, 0) // ignore the error: the batch that reads the file reports it
		return text[:n]
	}
	archive = proto.CloneOf(archive)
	archive.Compression, _ = jobspec.CompressionOf(archive.GetPath())
	file, err := openChecked(ctx, MayGrow(f), in.options)
	return err != nil || bytes.HasPrefix(start(file), start(&unpacked{ctx: ctx, fragment: archive, options: in.options}))
}

// CheckBeginning fails unless a fragment's file still begins with the known bytes.
func CheckBeginning(ctx context.Context, f *workpb.Fragment, known *bookmarkpb.KnownFile, in *roots.Roots) error {
	now, err := Current(ctx, MayGrow(f), in)
	if err != nil || VersionOf(now) == fileid.WithoutChangeTime(known.GetVersion()) {
		return openError(f, err)
	}
	file, err := openChecked(ctx, now, Options{Roots: in})
	if err != nil {
		return err
	}
	defer file.Close()
	if begins, err := fileid.Begins(file, known.GetRead()); !begins {
		return cmp.Or(err, Changed(f))
	}
	return nil
}

// unpacked gives random access to a compressed file's content. To go back to an earlier offset, it decompresses
// from the start again.
type unpacked struct {
	ctx      context.Context
	fragment *workpb.Fragment
	options  Options
	content  *decompressor // nil before the first read
}

// ReadAt treats corrupt data as the end of the file. The corruption is reported later, by the batch that reads the
// file.
func (u *unpacked) ReadAt(p []byte, at int64) (n int, err error) {
	if u.content == nil || at < u.content.offset {
		u.Close()
		u.content, err = openCompressed(u.ctx, u.fragment, u.options)
	}
	if err == nil {
		_, err = io.CopyN(io.Discard, cancellable{u.ctx, u.content}, at-u.content.offset)
	}
	if err == nil {
		n, err = protocol.ReadChunk(u.content, p)
	}
	if failed, ok := errors.AsType[*processor.Failure](err); ok && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		err = io.EOF
	}
	return n, err
}

func (u *unpacked) Close() error {
	if u.content == nil {
		return nil
	}
	return u.content.Close()
}
