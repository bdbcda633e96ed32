package jobspec

import (
	"cmp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/endpoint"
)

// namesConnector reports whether a path is a URL with which a spec names a connector's input. A binary without
// connectors assumes this of every unknown scheme.
func namesConnector(path string) bool {
	if endpoint.Linked() {
		kind := endpoint.OfURL(path)
		return kind != nil && kind.TakeInput == nil
	}
	return location.IsURL(path) && !location.IsCatalog(path) && !slices.Contains(location.Schemes, location.Of(path).Scheme)
}

// kindOf returns the kind of a URL. For an unknown scheme, it returns a kind that allows everything.
func kindOf(url string) *endpoint.Kind {
	return cmp.Or(endpoint.OfURL(url), &endpoint.Kind{Name: location.Of(url).Scheme + "://", Follows: true})
}

// refusesPassword reports a fault if a URL has a password, and reports whether it did.
func (c *checker) refusesPassword(at, url string, hasPassword func(url string) bool) bool {
	const advice = "remove it; workers get it from --allow-connect HOST:PORT=VARIABLE"
	found := hasPassword(url)
	if found {
		c.add(at, endpoint.StoresPassword, cmp.Or(kindOf(url).PasswordAdvice, advice))
	}
	return found
}

// connectorInput checks the URL of an input or a table. Its messages never quote the URL, which may hold a password.
func (c *checker) connectorInput(at, url string, cantFollow bool) {
	if c.refusesPassword(at, url, endpoint.InputHasPassword) {
		return
	}
	kind := kindOf(url)
	var problem, advice string
	if kind.CheckInput != nil {
		problem, advice = kind.CheckInput(url)
	}
	switch {
	case kind.WriteOnly:
		c.add(at, "is in "+kind.Name+", which can only be written", "choose another input")
	case problem != "":
		c.add(at, problem, advice)
	case cantFollow:
		c.add(at, "is in "+kind.Name+", which a stream can't read", "use --incremental in place of --follow, as from cron; "+
			"to join the table, save it to a file with a second job: a stream reloads a joined file when it changes")
	}
}

// connectors checks that the binary has the connectors of a job's source and sink, and runs their own checks.
func (c *checker) connectors(spec *pb.JobSpec) {
	const missing = "needs a connector that this binary lacks"
	const rebuild = "use a binary that was built with it"
	to := spec.GetSink()
	var outputs []presence
	for _, field := range endpoint.OutputFields {
		outputs = append(outputs, presence{"sink." + string(field.Name()), to.ProtoReflect().Has(field)})
	}
	c.exclusive("keep one", outputs...)
	if c.refusesPassword("sink.url.url", to.GetUrl().GetUrl(), endpoint.HasPassword) || !endpoint.Linked() {
		return
	}
	reads := endpoint.OfSource(spec.GetSource())
	if field := endpoint.SourceField(spec.GetSource()); field != "" && reads == nil {
		c.add("source."+string(field), missing, rebuild)
	}
	writes := endpoint.OfSink(to)
	at := "sink." + string(endpoint.SinkField(to))
	if to.GetUrl() != nil {
		at += ".url"
	}
	switch named := endpoint.OfURL(to.GetUrl().GetUrl()); {
	case writes == nil && named != nil:
		c.add(at, "is in "+named.Name, "use sink."+string(named.Field)+" in place of sink.url")
	case writes == nil && to.GetUrl() != nil:
		c.add(at, "has a scheme that no connector of this binary has", "check its spelling; files go to sink.files")
	case writes == nil && to.GetFiles() == nil && !GoesToClient(to):
		c.add(at, missing, rebuild)
	case writes != nil && writes.Output == nil:
		c.add(at, "is in "+writes.Name+", which can only be read", "choose another output")
	}
	for _, kind := range slices.Compact([]*endpoint.Kind{reads, writes}) {
		if kind != nil && kind.Check != nil {
			kind.Check(spec, endpoint.Checker{Add: c.add})
		}
	}
}
