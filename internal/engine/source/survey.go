package source

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// surveyFiles is how many files of an output folder are opened.
	surveyFiles = 32
	// surveyBytes is how much of each text file is read.
	surveyBytes = 64 << 10
	// surveyTries is the maximum number of tries for a survey. A try can fail because another process removes a
	// file after it was listed.
	surveyTries = 3
)

// Survey examines a sample of the files in an output folder.
type Survey struct {
	Roots  *roots.Roots
	Folder string
	// Adds is true if the job adds files that must be compatible with the folder's existing files. If it is false,
	// the survey opens no file.
	Adds bool
	// Format selects which files to examine if the folder holds several formats. It may be unspecified.
	Format pb.Format
	// Replaced reports whether the job replaces the named file. The columns of such files are ignored. It may be
	// nil.
	Replaced func(name string) bool
}

// Held describes the files that an output folder holds.
type Held struct {
	// Sniffed includes the files' columns. CSV columns have the type "NULL", and files of lines have no columns.
	Sniffed
	// Files are the sampled files. There is at least one, and their names are relative to the folder.
	Files []*workpb.Fragment
	// PartitionBy lists the columns that name subfolders, outermost first.
	PartitionBy []string
	// CSV is the dialect of the files if they are CSV, and otherwise nil.
	CSV *reader.Table
	// Codec is the compression that the Parquet files use. It is unspecified if Millrace can't write that
	// compression.
	Codec pb.ParquetCodec
}

// Look describes the existing files in the output folder. It fails if another system manages the folder. It
// returns nil if there are no files with which the job's result must be compatible.
func (s Survey) Look(ctx context.Context) (held *Held, err error) {
	if err := CheckUnmanaged(ctx, s.Roots, s.Folder); err != nil {
		return nil, err
	}
	for range surveyTries {
		w := &surveyWalk{Survey: s, ctx: ctx}
		if err := w.visit(""); err != nil || !s.Adds {
			return nil, err
		}
		if held, err = s.describeFolder(ctx, w.files); err == nil || RequestFailure(err) != nil {
			return held, err
		}
	}
	if failed, ok := errors.AsType[*processor.Failure](err); ctx.Err() != nil || ok && note.OutputDiffers.Caused(failed.Detail) {
		return nil, err
	}
	return nil, format.Misfit("they can't be read (%v); move that file away", err)
}

// describeFolder describes the files that hold a folder's records. If some files have columns, it ignores files
// such as README.txt.
func (s Survey) describeFolder(ctx context.Context, names []string) (*Held, error) {
	for _, prefers := range []func(pb.Format) bool{
		func(f pb.Format) bool { return f != pb.Format_FORMAT_UNSPECIFIED },
		func(f pb.Format) bool { return formats.Of(f).HasColumns() },
		func(f pb.Format) bool { return f == s.Format },
	} {
		if some := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !prefers(FormatCalled(name)) }); len(some) > 0 {
			names = some
		}
	}
	if len(names) == 0 {
		return nil, nil
	}
	called := FormatCalled(names[0])
	keys := partitionColumnsOf(names[0])
	for _, name := range names {
		own := partitionColumnsOf(name)
		switch {
		case FormatCalled(name) != called:
			return nil, format.Misfit("%s and %s have different formats; name one with --output-format", names[0], name)
		case !slices.EqualFunc(own, keys, sqlname.Equal):
			return nil, format.Misfit("%s and %s are partitioned differently; move one of them away", names[0], name)
		case slices.Contains(own, ""):
			return nil, format.Misfit("%s is partitioned below a subfolder; write to that subfolder", name)
		}
	}
	isOther := func(name string) bool { return !IsArchive(name) }
	// WebDataset shards need not have the same columns, so the existing shards don't restrict the result.
	if s.Format == pb.Format_FORMAT_WEBDATASET && len(keys) == 0 && !slices.ContainsFunc(names, isOther) {
		return nil, nil
	}
	held, err := s.describeKept(ctx, called, names)
	if held == nil || err != nil {
		return nil, err
	}
	if isProse := called != held.Format && held.Format == pb.Format_FORMAT_LINES && held.Packed == nil; isProse && len(keys) == 0 {
		return nil, nil
	}
	held.PartitionBy = keys
	return held, nil
}

// describeKept calls Describe for the files that the job doesn't replace. If the job replaces every file, it
// describes all files, but leaves the columns out of the description.
func (s Survey) describeKept(ctx context.Context, as pb.Format, names []string) (*Held, error) {
	if kept := slices.DeleteFunc(
		slices.Clone(names), func(name string) bool { return s.Replaced != nil && s.Replaced(name) },
	); len(kept) > 0 {
		return s.Describe(ctx, as, kept)
	}
	held, err := s.Describe(ctx, as, names)
	if held != nil {
		held.Columns = nil
		held.Shapes = nil
	}
	return held, err
}

// partitionColumnsOf returns the partition column that each folder in a file's path names, such as "year" for
// year=2026. A folder that is not a partition gives "". The list ends with the last partition folder.
func partitionColumnsOf(name string) (columns []string) {
	for i, folder := range strings.Split(path.Dir(name), "/") {
		for column := range format.FolderValues(folder) {
			columns = append(append(columns, make([]string, i-len(columns))...), column)
		}
	}
	return columns
}

// Describe opens a sample of the named files in the folder, and describes them. The argument as is their format,
// and may be unspecified. It returns nil if the files are empty.
func (s Survey) Describe(ctx context.Context, as pb.Format, names []string) (*Held, error) {
	o := Options{Roots: s.Roots, OpenAll: true, AnyText: true}
	src := &pb.Source{Format: as}
	files, err := s.sample(ctx, names)
	if err != nil || len(files) == 0 {
		return nil, err
	}
	sniffed, err := Sniff(ctx, src, files, o)
	if err != nil {
		return nil, err
	}
	h := &Held{Sniffed: *sniffed, Files: files}
	// Millrace can't write this format, so only a user's program can add such files to the folder.
	if row := formats.Of(h.Format); row.InputOnly && row.Types == formats.Stored {
		h.Format = pb.Format_FORMAT_LINES
		h.Packed = Problemf("%s: is %s", files[0].GetPath(), row.Title)
	}
	switch {
	case h.Packed != nil, h.Format == pb.Format_FORMAT_LINES:
		h.Columns = nil
	case formats.Of(h.Format).Text:
		err = h.readText(ctx, src, o)
	default:
		h.dropMadeUpColumn()
		err = h.readCodec(ctx, o)
	}
	return h, err
}

// sample picks evenly spaced files, including the first and the last, and returns fragments with their sizes. It
// skips empty and missing files.
func (s Survey) sample(ctx context.Context, names []string) ([]*workpb.Fragment, error) {
	files := make([]*workpb.Fragment, min(len(names), surveyFiles))
	err := Options{Threads: bucket.Requests}.each(ctx, len(files), func(i int) error {
		name := names[i*(len(names)-1)/max(len(files)-1, 1)]
		files[i] = &workpb.Fragment{Path: location.Join(s.Folder, name), Name: name}
		if err := s.measure(ctx, files[i]); !missing(err) {
			return err
		}
		return nil
	})
	return slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return f.GetSizeBytes() == 0 }), err
}

func (s Survey) measure(ctx context.Context, f *workpb.Fragment) error {
	if !IsObject(f) {
		info, err := s.Roots.Stat(f.GetPath())
		if err == nil {
			measure(f, info)
		}
		return err
	}
	b, key, err := s.Roots.Bucket(f.GetPath())
	if err != nil {
		return err
	}
	o, err := b.Stat(ctx, key)
	f.Version = o.Version
	measure(f, &roots.Info{Bytes: o.Size, Modified: time.Unix(max(o.Modified.Unix(), 0), 0)})
	return err
}

// dropMadeUpColumn removes the placeholder column that format.NewEncoder adds to an empty result without columns.
func (h *Held) dropMadeUpColumn() {
	isMadeUp := func(c *workpb.Column) bool { return c.GetName() == "json" && c.GetType() == "JSON" }
	if slices.ContainsFunc(h.Shapes, func(s *Shape) bool { return len(s.Columns) == 1 && isMadeUp(s.Columns[0]) }) {
		h.Columns = slices.DeleteFunc(h.Columns, isMadeUp)
	}
}

// readCodec finds the compression of the first Parquet file that has rows.
func (h *Held) readCodec(ctx context.Context, o Options) error {
	at := slices.IndexFunc(h.Files, func(f *workpb.Fragment) bool { return f.GetRecords() > 0 })
	if h.Format != pb.Format_FORMAT_PARQUET || at < 0 {
		return nil
	}
	in, err := openChecked(ctx, h.Files[at], o)
	if err != nil {
		return err
	}
	defer in.Close()
	return protect(new(false), func() error {
		pf, _, err := openParquet(section(in, h.Files[at].GetSizeBytes()))
		if err != nil {
			return err
		}
		name := strings.Replace(pf.MetaData().RowGroups[0].Columns[0].MetaData.Codec.String(), "UNCOMPRESSED", "NONE", 1)
		h.Codec = pb.ParquetCodec(pb.ParquetCodec_value["PARQUET_CODEC_"+name])
		return nil
	})
}

// readText finds the columns of CSV or JSON.
func (h *Held) readText(ctx context.Context, src *pb.Source, o Options) error {
	samples := make([]reader.Sample, len(h.Files))
	err := o.ForEach(ctx, h.Files, func(i int) (err error) {
		samples[i], err = ReadStart(ctx, src, h.Files[i], surveyBytes, o)
		return err
	})
	samples = slices.DeleteFunc(samples, func(s reader.Sample) bool { return len(bytes.TrimSpace(s.Text)) == 0 })
	switch {
	case err != nil, len(samples) == 0, h.Documents:
	case slices.ContainsFunc(samples, func(s reader.Sample) bool { return !utf8.Valid(s.Text[:bytes.LastIndexByte(s.Text, '\n')+1]) }):
		h.Packed = errors.New("their text is not UTF-8")
	case h.Format == pb.Format_FORMAT_CSV:
		h.readCSV(samples, MaxRecordBytes(src))
	default:
		h.readJSON(samples)
	}
	return err
}

// readCSV takes the column names from the first line, even if that line looks like a record, as the header
// "country,2024" does.
func (h *Held) readCSV(samples []reader.Sample, maxRecord int64) {
	usual := string(cmp.Or(format.OptionsCalled(h.Files[0].GetName()).Delimiter, ','))
	given := reader.Given{
		Dialect:    reader.Dialect{Format: reader.CSV, Delimiter: usual, Quote: '"', MaxRecord: maxRecord},
		HasSkip:    true,
		HasComment: true,
	}
	h.CSV = reader.DetectCSV(samples, given)
	first, _, _ := strings.Cut(string(samples[0].Text), "\n")
	isOneColumn := !strings.Contains(first, h.CSV.Delimiter) && h.CSV.Delimiter != reader.Whitespace
	if isOneColumn || h.CSV.OtherDelimiter == usual {
		given.HasDelimiter = true
		h.CSV = reader.DetectCSV(samples, given)
	}
	headed := *h.CSV
	headed.Header = true
	names, _ := headed.Names(samples[0])
	for _, name := range names {
		h.Columns = append(h.Columns, &workpb.Column{Name: strings.ToValidUTF8(name, "\ufffd"), Type: nullType})
	}
}

func (h *Held) readJSON(samples []reader.Sample) {
	texts := make([][]byte, len(samples))
	for i, s := range samples {
		texts[i] = s.Text
	}
	columns, err := reader.DetectJSON(false, texts...)
	if err != nil {
		h.Packed = fmt.Errorf("their text is not JSON: %w", err)
	}
	for _, c := range columns {
		if c.Empty {
			c.Type = nullType
		}
		if c.Source == reader.Field {
			h.Columns = append(h.Columns, &workpb.Column{Name: c.Name, Type: c.Type})
		}
	}
}

// ConcernsText reports whether the existing files restrict what a program may add to the folder when the program's
// output format is unknown. They do if their own format is certain, from their names or their first bytes.
func (h *Held) ConcernsText() bool {
	return FormatCalled(h.Files[0].GetName()) == h.Format || formats.Of(h.Format).Binary()
}

// Digest returns a hash of the files' columns and delimiter.
func (h *Held) Digest() []byte {
	hash := sha256.New()
	for _, c := range h.Columns {
		fmt.Fprintf(hash, "%q %s\n", c.GetName(), c.GetType())
	}
	if h.CSV != nil {
		fmt.Fprint(hash, h.CSV.Delimiter)
	}
	return hash.Sum(nil)
}

// Conflict explains why the files of h and the files of other couldn't be read together as one table. Both must
// have the same format. It returns "" if there is no conflict.
func (h *Held) Conflict(other *Held) string {
	ours := format.NamesOf(h.Columns)
	theirs := format.NamesOf(other.Columns)
	differ := fmt.Sprintf("they have the columns %.300s, and the result has %.300s", strings.Join(ours, ", "), strings.Join(theirs, ", "))
	switch {
	case other.Packed != nil && h.Packed == nil:
		return "they are " + formats.Of(h.Format).Title + ", and the result is not"
	case len(ours) == 0 || len(theirs) == 0:
		return ""
	case h.CSV != nil && len(ours) > 1 && len(theirs) > 1 && h.CSV.Delimiter != other.CSV.Delimiter:
		return fmt.Sprintf("their delimiter is %q, and the result's is %q", h.CSV.Delimiter, other.CSV.Delimiter)
	case h.CSV != nil:
		byPosition := h.mayLackHeader() && other.mayLackHeader() && len(ours) == len(theirs)
		if byPosition || slices.Equal(ours, theirs) {
			return ""
		}
		return differ
	}
	for _, c := range h.Columns {
		if own := format.Find(other.Columns, c.GetName()); own == nil {
			continue
		} else if !format.SameInFiles(h.Format, c, own) {
			return fmt.Sprintf("the column %.60q is %.200s in the folder, but %.200s in the result", c.GetName(), c.GetType(), own.GetType())
		}
		differ = ""
	}
	return differ
}

func (h *Held) mayLackHeader() bool { return !h.CSV.Header || h.CSV.HeaderInDoubt }
