package source

import (
	"context"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads the output files that a user's program has written for the next step. The program controls the folder
// that contains them, and could plant links there. The files are therefore opened only through sandboxdir.Folder, and
// never by their paths.

// HasOpaqueBinaryExtension reports whether a file name has the extension of a binary format that Millrace can't read as
// records, such as an image.
func HasOpaqueBinaryExtension(name string) bool {
	const extensionsWithoutMagic = ".bin .raw .bam .cram .bcf .pt .onnx .safetensors"
	_, plain := jobspec.CutCompressionSuffix(strings.ToLower(name))
	has := func(extensions string) bool { return slices.Contains(strings.Fields(extensions), filepath.Ext(plain)) }
	return has(extensionsWithoutMagic) || formats.IsMediaExtension(filepath.Ext(plain)) ||
		slices.ContainsFunc(unsupportedFormats, func(f unsupportedFormat) bool { return f.magics != nil && has(f.extensions) })
}

// openProgramOutput opens a file that a program has written, and returns it as a single part. It completes the fragment
// f. The caller must close the file.
func openProgramOutput(
	ctx context.Context, src *pb.Source, folder *sandboxdir.Folder, name string, f *workpb.Fragment,
) (processor.Part, io.Closer, error) {
	file, info, err := folder.OpenFile(name)
	if err != nil {
		return processor.Part{}, nil, unreadableOutputError(err)
	}

	f.Path = folder.Path(name)
	setFileStats(f, info)
	// Empty data roots forbid every path, so the sniffer and the reader can use only the file that is already open.
	noPaths := &dataroots.Roots{}
	options := Options{preopenedFile: nopCloserFile{file}, Roots: noPaths, Threads: 1, KeepsOwnBytes: true, PreferLinesFormat: true}
	found, err := Sniff(ctx, src, []*workpb.Fragment{f}, options)
	if err != nil {
		file.Close()
		return processor.Part{}, nil, unreadableOutputError(err)
	}

	plan := &workpb.Plan{Format: found.Format, Columns: found.Columns}
	return NewReader(src, plan, options).Parts([]*workpb.Split{{To: f.GetExtent(), Source: f}})[0], file, nil
}

func unreadableOutputError(err error) error {
	return processor.Fatal("a program's {out} can't be read: %v", err)
}

// CopyProgramOutput writes the decompressed content of a program's output file to the given writer. The name is
// relative to folder.
func CopyProgramOutput(ctx context.Context, to io.Writer, folder *sandboxdir.Folder, name string) error {
	part, file, err := openProgramOutput(ctx, &pb.Source{Format: pb.Format_FORMAT_LINES}, folder, name, &workpb.Fragment{})
	if err != nil {
		return err
	}
	defer file.Close()

	from, err := part.OpenTextWithHeader(ctx)
	if err != nil {
		return err
	}
	defer from.Close()
	_, err = io.Copy(to, from)
	return err
}

// ReadProgramOutput yields the records of a Parquet or Arrow file that a program has written. For the format "files",
// it yields a single record, with displayPath in its path column. If withContent is false, that record is a
// *processor.LazyFileRecord.
func ReadProgramOutput(
	ctx context.Context, src *pb.Source, folder *sandboxdir.Folder, name, displayPath string, withContent bool,
) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		f := &workpb.Fragment{Name: displayPath}
		part, file, err := openProgramOutput(ctx, src, folder, name, f)
		if err != nil {
			yield(nil, err)
			return
		}
		defer file.Close()

		if part.Records == nil {
			yield(nil, processor.Fatal("a program has made %s, which is neither Parquet nor Arrow", displayPath))
			return
		}
		if withContent {
			part.Records(ctx)(yield)
			return
		}

		// The file is closed when this sequence ends, so loading the content later has to open it again.
		lazyFileRecords(ctx, f, func(ctx context.Context) (content arrow.Array, _ error) {
			for record, err := range ReadProgramOutput(ctx, src, folder, name, displayPath, true) {
				if err != nil {
					return nil, err
				}
				content = record.Column(format.FieldIndex(record.Schema(), ContentColumn))
			}
			return content, nil
		})(yield)
	}
}
