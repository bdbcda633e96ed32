package sink

import (
	"cmp"
	"iter"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// maxNameBytes is the longest file name that common file systems accept.
const maxNameBytes = 255

// NameAfter implements FileTarget.
func (f *layout) NameAfter(inputs []*workpb.Fragment, folders ...string) (string, error) {
	for _, input := range inputs {
		folders = append(folders, location.Dir(input.GetPath()))
	}
	f.inputs = CommonFolder(slices.Values(folders))
	of := make(map[string]int, len(inputs)) // the index of the input for each name
	for i, input := range inputs {
		name := f.nameOf(input)
		if err := checkName(name, input.GetPath()); err != nil {
			return "", err
		}
		if other, taken := of[name]; taken {
			return "", sameName(name, inputs[other].GetPath(), input.GetPath())
		}
		of[name] = i
	}
	for _, input := range inputs {
		name := f.nameOf(input)
		for folder := filepath.Dir(name); folder != "."; folder = filepath.Dir(folder) {
			if other, taken := of[folder]; taken {
				return "", processor.Fatal("the output files of %s and %s would be %s and %s, one of them inside of the other: change the job's sink.files.name",
					inputs[other].GetPath(), input.GetPath(), folder, name)
			}
		}
	}
	return f.inputs, nil
}

// CommonFolder returns the deepest folder that holds all folders. It is "" if they are in different buckets.
func CommonFolder(folders iter.Seq[string]) string {
	common := ""
	for folder := range folders {
		for common = cmp.Or(common, folder); common != "." && !within(folder, common); common = location.Dir(common) {
			if common == location.Dir(common) {
				return ""
			}
		}
	}
	return common
}

// within reports whether a path is a folder or lies below it.
func within(path, folder string) bool {
	_, ok := location.Inside(folder, path)
	return ok
}

func (f *layout) nameOf(input *workpb.Fragment) string {
	return NameOf(f.pattern, f.inputs, input.GetPath())
}

// NameOf returns the path of an input's output file, relative to the output folder. If the inputs have no common
// folder, {dir} begins with the bucket's name.
func NameOf(pattern, commonFolder, input string) string {
	folder, file := filepath.Split(location.WithoutQuery(input))
	below := location.Of(strings.TrimPrefix(folder, strings.TrimSuffix(commonFolder, "/")))
	return jobspec.OutputName(pattern, strings.Trim(below.Bucket+"/"+below.Key, "/"), file)
}

// checkName refuses names that leave the folder, are reserved, or are too long.
func checkName(name, input string) error {
	first, _, _ := strings.Cut(name, "/")
	why := ""
	switch {
	case name == ".", !filepath.IsLocal(name):
		why = "is not below the output folder"
	case strings.HasPrefix(first, SuccessMark), strings.HasPrefix(first, stagingPrefix), strings.HasPrefix(first, source.BookmarkPrefix):
		why = "is a name that Millrace reserves"
	}
	for part := range strings.SplitSeq(name, "/") {
		if len(part) > maxNameBytes {
			why = "is too long"
		}
	}
	if why == "" {
		return nil
	}
	return processor.Fatal("the output file of %s would be %q, which %s: change the job's sink.files.name", input, name, why)
}

func sameName(name, one, other string) error {
	if one == other {
		return processor.Fatal("%s is given twice, and %s can be the output of one only: give it once, or leave out the job's sink.files.name", one, name)
	}
	return processor.Fatal("the output files of %s and %s would both be %s: make the job's sink.files.name unique, such as {dir}/{name}",
		one, other, name)
}
