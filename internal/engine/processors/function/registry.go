package function

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxNameBytes is the longest name of a function, in bytes.
const maxNameBytes = 63

// Registry holds a binary's functions by name. It never changes.
type Registry struct {
	functionsByName map[string]Function
}

// NewRegistry validates functions and returns a registry of them. The error lists all problems. A name is invalid
// if it is empty, too long or duplicated. A type is invalid if it can't serve in its role as record, key, value or
// output.
func NewRegistry(functions ...Function) (*Registry, error) {
	r := &Registry{functionsByName: map[string]Function{}}
	var errs []error
	for _, f := range functions {
		if err := r.add(f); err != nil {
			errs = append(errs, err)
		}
	}
	return r, errors.Join(errs...)
}

func (r *Registry) add(f Function) error {
	switch {
	case f.name == "" || len(f.name) > maxNameBytes:
		return fmt.Errorf("function %q: a name has 1 to %d bytes", f.name, maxNameBytes)
	case f.invalidTypesErr != nil:
		return fmt.Errorf("function %s: %w", f.name, f.invalidTypesErr)
	}
	if _, ok := r.functionsByName[f.name]; ok {
		return fmt.Errorf("function %s is given twice", f.name)
	}
	r.functionsByName[f.name] = f
	return nil
}

// Lookup finds a function by name.
func (r *Registry) Lookup(name string) (Info, bool) {
	f, ok := r.functionsByName[name]
	return f.info, ok
}

// ForStage returns the registry with the variant of each function that a stage's plan requires. See Info.Flat.
func (r *Registry) ForStage(stage *workpb.StagePlan) *Registry {
	chosen := &Registry{functionsByName: maps.Clone(r.functionsByName)}
	for name, f := range r.functionsByName {
		if f.flat != nil && slices.Contains(stage.GetRequires(), protocol.FunctionRequirement(name, f.flat.info.Signature)) {
			chosen.functionsByName[name] = *f.flat
		}
	}
	return chosen
}

// Names lists the functions, sorted.
func (r *Registry) Names() []string { return slices.Sorted(maps.Keys(r.functionsByName)) }
