package source

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// A Spark stream commits its files by adding a file to the log in _spark_metadata. The log's files are named after the
// numbers of the stream's batches, and one with the suffix .compact also repeats all earlier ones. Each has the line v1,
// and then a JSON object for each data file. This file removes from a listing the files that the log doesn't name.

// sparkStreamOutputFormat is the output of Spark's file sink. Its log lists the committed files, and a failed attempt
// leaves others beside them.
var sparkStreamOutputFormat = lakeFormat{displayName: "the output of a Spark stream", logFolder: "_spark_metadata"}

// sparkPartFileRegexp matches the paths of Spark's files, whose names have a task's number and a UUID.
var sparkPartFileRegexp = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`/part-[0-9]{5,}-[0-9a-f]{8}-[^/]*$`) })

// dropUncommittedSparkFiles returns a listing without the files that a Spark stream has written but not committed. If the
// source names such a file, as a shell's expansion of a pattern does, the file can be neither read nor ignored,
// and the result is an error.
func (o Options) dropUncommittedSparkFiles(
	ctx context.Context, list []*workpb.Fragment, isExplicitByPath map[string]bool,
) ([]*workpb.Fragment, error) {
	folders, err := o.findSparkStreamOutputs(ctx, list)
	if err != nil {
		return nil, err
	}

	for _, folder := range folders {
		committed, err := o.readSparkLog(ctx, folder)
		if err != nil {
			return nil, err
		}
		isUncommitted := func(f *workpb.Fragment) bool {
			return sparkLogParent(f.GetPath()) == folder && !committed.contains(strings.TrimPrefix(f.GetPath(), folder))
		}
		for _, f := range list {
			if isExplicitByPath[f.GetPath()] && isUncommitted(f) {
				return nil, InputErrorf("%s: is in the output of a Spark stream, which has not committed it: "+
					"specify the folder or a quoted pattern, so that only committed files are read; "+
					"to read this file anyway, copy it out of the folder", location.Redacted(f.GetPath()))
			}
		}

		list = slices.DeleteFunc(list, isUncommitted)
		if len(list) == 0 {
			problem := fmt.Errorf("%s: is the output of a Spark stream, which has committed none of these files", location.Redacted(folder))
			return nil, o.ignoreNoMatchIfGrowing(&InputError{problem, NoMatchingFiles})
		}
	}
	return list, nil
}

// sparkLogParent returns the folder that would have the log for a file: the nearest one above it that is no partition.
func sparkLogParent(file string) string {
	folder := location.Dir(file)
	for isPartitionFolder(folder) && folder != location.Dir(folder) {
		folder = location.Dir(folder)
	}
	return folder
}

// findSparkStreamOutputs returns the folders of Spark streams that contain listed files. To save requests, it asks a
// bucket only about objects that have Spark's names. It skips uploaded files, because the client has listed them.
func (o Options) findSparkStreamOutputs(ctx context.Context, list []*workpb.Fragment) ([]string, error) {
	var folders []string
	seen := map[string]bool{}
	for _, f := range list {
		mayBeOutput := !o.hasUploadedInputs()
		if IsRemoteObject(f) {
			mayBeOutput = sparkPartFileRegexp().MatchString(f.GetPath()) && !location.Parse(f.GetPath()).IsWeb()
		}
		if folder := sparkLogParent(f.GetPath()); mayBeOutput && !seen[folder] {
			seen[folder] = true
			folders = append(folders, folder)
		}
	}

	err := Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(folders), func(i int) error {
		isStream, err := sparkStreamOutputFormat.isTableFolder(ctx, o.Roots, folders[i])
		if !isStream {
			folders[i] = ""
		}
		return err
	})
	return slices.DeleteFunc(folders, func(folder string) bool { return folder == "" }), err
}

// sparkLog has the paths of the committed files, by their base names.
type sparkLog map[string][]string

// contains reports whether a path that begins with a slash is the end of a committed file's path. The rest may differ,
// because the folder may have been moved, or Spark may know it under another URL.
func (l sparkLog) contains(suffix string) bool {
	return slices.ContainsFunc(l[path.Base(suffix)], func(committed string) bool { return strings.HasSuffix(committed, suffix) })
}

// readSparkLog reads the log of a Spark stream's output folder.
func (o Options) readSparkLog(ctx context.Context, folder string) (sparkLog, error) {
	logFolder := location.Join(folder, sparkStreamOutputFormat.logFolder)
	o = Options{Roots: o.Roots, IsGrowingInput: true, IncludeUncommitted: true}
	files, err := ListWithoutStats(ctx, &pb.Source{Files: []string{logFolder + "/"}}, o)
	if err != nil {
		return nil, err
	}

	filesByBatch := map[int]*workpb.Fragment{}
	first, last := 0, -1
	for _, f := range files {
		digits, isCompact := strings.CutSuffix(location.Base(f.GetPath()), ".compact")
		batch, err := strconv.Atoi(digits)
		if err != nil {
			continue
		}
		if isCompact || filesByBatch[batch] == nil {
			filesByBatch[batch] = f
		}
		last = max(last, batch)
		if isCompact {
			first = max(first, batch)
		}
	}

	log := sparkLog{}
	for batch := first; batch <= last; batch++ {
		if filesByBatch[batch] == nil {
			return nil, InputErrorf("%s: lacks the file for batch %d, so it is unknown which files Spark has committed: "+
				"restore the log, or move it away to read all files", location.Redacted(logFolder), batch)
		}
		if err := log.addFile(ctx, filesByBatch[batch], o); err != nil {
			return nil, err
		}
	}
	return log, nil
}

// addFile applies the entries of one of the log's files.
func (l sparkLog) addFile(ctx context.Context, f *workpb.Fragment, o Options) error {
	if err := o.FillFileStats(ctx, []*workpb.Fragment{f}); err != nil {
		return err
	}
	file, err := openIfUnchanged(ctx, f, o)
	if err != nil {
		return err
	}
	defer file.Close()

	text := bufio.NewReader(newSectionReader(file, f.GetSizeBytes()))
	if version, err := text.ReadString('\n'); strings.TrimSpace(version) != "v1" {
		return InputErrorf("%s: can't be read as version 1 of Spark's log: %w", location.Redacted(f.GetPath()),
			cmp.Or(err, fmt.Errorf("it begins with %.20q", version)))
	}

	for entries := json.NewDecoder(text); ; {
		var entry struct{ Path, Action string }
		if err := entries.Decode(&entry); err == io.EOF {
			return nil
		} else if err != nil {
			return InputErrorf("%s: can't be read as Spark's log: %w", location.Redacted(f.GetPath()), err)
		}

		if decoded, err := url.PathUnescape(entry.Path); err == nil {
			entry.Path = decoded
		}
		name := path.Base(entry.Path)
		if entry.Action == "delete" {
			l[name] = slices.DeleteFunc(l[name], func(known string) bool { return known == entry.Path })
		} else {
			l[name] = append(l[name], entry.Path)
		}
	}
}
