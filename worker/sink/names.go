package sink

import (
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// maxNameBytes is how long the name of a file or a folder may be on the file
// systems that there are.
const maxNameBytes = 255

// NameAfter fails when the inputs can't each have an output file named after it
// as the job asks for. It gives the folder that all of them lie in, for the plan:
// by that and its input an attempt knows the name of its file.
func (f *Folder) NameAfter(inputs []*pb.Fragment) (string, error) {
	f.inputs = commonFolder(inputs)
	of := make(map[string]int, len(inputs)) // the input that has a name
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

// commonFolder is the longest folder that all inputs lie in, or below.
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

// within says whether a path is that of a folder, or below it.
func within(path, folder string) bool {
	rest, ok := strings.CutPrefix(path, strings.TrimSuffix(folder, "/"))
	return ok && (rest == "" || rest[0] == '/')
}

// nameOf is what the output file of an input is called, below the folder.
func (f *Folder) nameOf(input *pb.Fragment) string {
	folder, file := filepath.Split(input.GetPath())
	below := strings.TrimPrefix(folder, strings.TrimSuffix(f.inputs, "/"))
	return api.OutputName(f.pattern, strings.Trim(below, "/"), file)
}

// checkName refuses names that lead out of the folder, that are Millrace's own,
// or that no file can have.
func checkName(name, input string) error {
	first, _, _ := strings.Cut(name, "/")
	why := ""
	switch {
	case name == ".", !filepath.IsLocal(name):
		why = "is not below the output folder"
	case first == SuccessMark, strings.HasPrefix(first, asidePrefix):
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
