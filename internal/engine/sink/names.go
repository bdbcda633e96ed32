package sink

import (
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxNameBytes is the longest file name that common file systems accept.
const maxNameBytes = 255

// NameAfter checks that the job's pattern gives each input a valid name of its own. It returns the inputs'
// common folder, which attempts need to derive the names.
func (f *Folder) NameAfter(inputs []*pb.Fragment) (string, error) {
	f.inputs = commonFolder(inputs)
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

// commonFolder returns the deepest folder that holds all inputs.
func commonFolder(inputs []*pb.Fragment) string {
	common := ""
	for i, input := range inputs {
		folder := filepath.Dir(input.GetPath())
		if i == 0 {
			common = folder
		}
		for len(common) > 1 && !within(folder, common) {
			common = filepath.Dir(common)
		}
	}
	return common
}

// within reports whether a path is a folder or lies below it.
func within(path, folder string) bool {
	rest, ok := strings.CutPrefix(path, strings.TrimSuffix(folder, "/"))
	return ok && (rest == "" || rest[0] == '/')
}

// nameOf returns the path of an input's output file, relative to the output folder.
func (f *Folder) nameOf(input *pb.Fragment) string {
	folder, file := filepath.Split(input.GetPath())
	below := strings.TrimPrefix(folder, strings.TrimSuffix(f.inputs, "/"))
	return api.OutputName(f.pattern, strings.Trim(below, "/"), file)
}

// checkName refuses names that leave the folder, are reserved, or are too long.
func checkName(name, input string) error {
	first, _, _ := strings.Cut(name, "/")
	why := ""
	switch {
	case name == ".", !filepath.IsLocal(name):
		why = "is not below the output folder"
	case strings.HasPrefix(first, SuccessMark), strings.HasPrefix(first, stagingPrefix):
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
