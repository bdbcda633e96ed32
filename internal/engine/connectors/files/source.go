package files

import (
	"context"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fileSource is the connector.Source for the files of a job's input, or of one of its tables.
type fileSource struct {
	env  connector.Env
	spec *pb.Source
	// cachedListing is saved by ListAndDetectGrowth, so that List needn't list the files again. It is nil until then.
	cachedListing *incrementalListing
	// listedTableName is the name of the table for which ListAndDetectGrowth was called.
	listedTableName string
}

// openSource implements connector.Connector.OpenSource.
func openSource(_ context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	return &fileSource{env: env, spec: src}, nil
}

// Traits implements connector.Source.
func (in *fileSource) Traits() connector.Traits {
	return connector.Traits{DisplayName: "the input", Layout: connector.LayoutFiles}
}

// List implements connector.Source.
func (in *fileSource) List(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	if !jobspec.HasInput(&pb.JobSpec{Source: r.Source}) {
		return listEmptyRecords(r.Source), nil
	}
	if r.Increment != nil && len(r.Source.GetFiles()) > 0 {
		return in.newSelector(r).list(ctx)
	}
	list := source.ListWithoutStats
	if r.NeedsSizes {
		list = source.List
	}
	fragments, err := list(ctx, r.Source, r.FileOptions)
	return &connector.Listing{Fragments: fragments}, err
}

// listEmptyRecords returns the listing of an empty list of records. By default they count as JSON, because a query may
// then name any column, whereas lines have only one.
func listEmptyRecords(src *pb.Source) *connector.Listing {
	l := &connector.Listing{Fragments: source.InlineFragment(0)}
	if src.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		l.Format = pb.Format_FORMAT_JSON
	}
	return l
}

// RefineListing implements connector.ListingRefiner. It unpacks archives, and leaves out the files that only describe
// the data.
func (in *fileSource) RefineListing(
	ctx context.Context, r connector.ListRequest, listed *connector.Listing,
) (_ *connector.Listing, err error) {
	l := *listed
	if len(r.Source.GetLists()) > 0 {
		setValueListSchema(&l, r)
		return &l, nil
	}

	l.IsRecordPerFile = l.IsRecordPerFile || jobspec.PassesPathsToProgram(r.Job)
	l.Fragments, err = expandArchives(ctx, r, &l)
	if err != nil {
		return nil, err
	}
	l.Fragments = withoutSidecarFiles(r, r.Source, l.Fragments)
	// An incremental job has decided this from all files, and not just from the new ones.
	if !readsOnlyNewFiles(r) {
		l.IsRecordPerFile = l.IsRecordPerFile || areAllMediaFiles(r, l.Fragments)
	}
	return &l, nil
}

// readsOnlyNewFiles reports whether a job reads only the files that earlier runs have not read.
func readsOnlyNewFiles(r connector.ListRequest) bool {
	return r.Increment != nil && !r.Increment.FileSettings.TracksRecordsByValue
}

// expandArchives replaces archives by their members, if all listed files are archives and the job reads records
// from them. Otherwise it returns the files unchanged.
func expandArchives(ctx context.Context, r connector.ListRequest, l *connector.Listing) ([]*workpb.Fragment, error) {
	files := l.Fragments
	src := infer.SourceForSniffing(r.Source, l)
	options := r.FileOptions
	takesArchives := src.GetFormat() == pb.Format_FORMAT_FILES ||
		src.GetFormat() == pb.Format_FORMAT_WEBDATASET || jobspec.HasProgramReadingSource(r.Job)
	isOther := func(f *workpb.Fragment) bool { return f.GetMember() != nil || !source.IsArchive(f.GetPath()) }

	members, isNamed := source.MemberPattern(src, files)
	// Select named members here only for an incremental job, whose listing has whole archives (see
	// listArchivesWhole).
	isNamed = isNamed && readsOnlyNewFiles(r)
	if !isNamed {
		members = ""
	}

	wantsWholeArchives := takesArchives && !isNamed
	if wantsWholeArchives || len(files) == 0 || slices.ContainsFunc(files, isOther) {
		return files, nil
	}

	if r.Increment != nil && r.Increment.FileSettings.TracksRecordsByValue {
		options.FlagForbiddingArchives = valueTrackingFlagsText
	} else if r.Increment != nil && r.Increment.FileSettings.OutputNamePattern != "" {
		options.FlagForbiddingArchives = "--incremental with --output-name"
	}
	return source.ListArchiveMembers(ctx, src, files, members, options)
}

// areAllMediaFiles reports whether all listed files have the extensions of media, so that each is one record. It
// returns false if a program reads the source, because the program gets the files' bytes unchanged.
func areAllMediaFiles(r connector.ListRequest, files []*workpb.Fragment) bool {
	src := r.Source
	isChosen := src.GetFormat() != pb.Format_FORMAT_UNSPECIFIED || src.GetRecordStart() != "" || r.Job.GetFollow() != nil
	if isChosen || len(files) == 0 || jobspec.HasProgramReadingSource(r.Job) {
		return false
	}
	return !slices.ContainsFunc(files, func(f *workpb.Fragment) bool { return !formats.IsMediaExtension(location.Ext(f.GetPath())) })
}

// setValueListSchema completes the listing of a source that consists of lists of values. The source is read as CSV
// without a header, with one numbered column for each list.
func setValueListSchema(l *connector.Listing, r connector.ListRequest) {
	for i, list := range r.Source.GetLists() {
		c := textreader.Column{Name: strconv.Itoa(i + 1), Type: "VARCHAR"}
		if r.Job.GetStages()[0].GetSql() != "" { // programs and functions get text
			c = textreader.DetectValueList(c.Name, list.GetValues())
		}
		l.Columns = append(l.Columns, &workpb.Column{Name: c.Name, Type: c.Type, Doubtful: c.Doubt.Exists()})
	}
	l.Format = pb.Format_FORMAT_CSV
	l.CSVDialect = &pb.Csv{Delimiter: proto.String(","), Quote: proto.String(`"`), Header: proto.Bool(false)}
}

// Follow implements connector.StreamSource.
func (in *fileSource) Follow(how connector.FollowOptions) (sources.Source, error) {
	if len(in.spec.GetFiles()) == 0 {
		return nil, processor.Fatal("records and ranges can't be followed: remove `follow`")
	}
	return &sources.FileSource{
		Spec: in.spec, DataRoots: in.env.Roots, IsFinite: how.StopsAtCurrentEnd, AllowChangedInputs: how.AllowsChangedInputs,
		AddsReplacedParts: how.AddsReplacedParts,
	}, nil
}

// ListForStream implements connector.StreamSource.
func (in *fileSource) ListForStream(
	ctx context.Context, r connector.ListRequest, how connector.FollowOptions, _ []byte,
) (*connector.Listing, error) {
	files := source.ListExistingFiles(ctx, r.Source, r.FileOptions)
	// A stream skips compressed files, which are supported only in a finite input.
	compressed := slices.DeleteFunc(slices.Clone(files), func(f *workpb.Fragment) bool {
		compression, _ := jobspec.CutCompressionSuffix(f.GetPath())
		return compression == pb.Compression_COMPRESSION_UNSPECIFIED
	})
	if len(compressed) > 0 && !how.StopsAtCurrentEnd {
		r.AddNote(note.SkippedCompressed.New("files", note.FormatCount(int64(len(compressed)), "compressed file"),
			"file", compressed[0].GetName()))
	}
	return &connector.Listing{PartitionPaths: files}, nil
}
