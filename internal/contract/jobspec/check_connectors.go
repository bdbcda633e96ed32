package jobspec

import (
	"cmp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// isConnectorURL reports whether a path in a spec is the URL of a connector's input, such as postgres://host/db. That
// excludes the URLs that the command line converts to a protobuf message. A binary without connectors assumes that
// every unknown scheme belongs to one, and so does a binary that lacks the URL's driver.
func isConnectorURL(path string) bool {
	if connectorspec.HasRegisteredKinds() && connectorspec.DriverForURL(path).CheckLinked() == nil {
		kind := connectorspec.KindForURL(path)
		return kind != nil && kind.ConvertURLToSource == nil
	}
	return location.IsURL(path) && !location.IsCatalogTable(path) && !slices.Contains(location.Schemes, location.Parse(path).Scheme)
}

// connectorKindOrDefault returns the kind of a URL. For an unknown scheme, it returns a kind that allows everything.
func connectorKindOrDefault(url string) *connectorspec.Kind {
	return cmp.Or(connectorspec.KindForURL(url), &connectorspec.Kind{Name: location.Parse(url).Scheme + "://", SupportsStreaming: true})
}

// rejectIfHasPassword adds a fault if a URL has a password, and reports whether it did.
func (c *specChecker) rejectIfHasPassword(at, url string, hasPassword func(url string) bool) bool {
	const advice = "remove it; workers get it from --allow-connect HOST:PORT=VARIABLE"
	found := hasPassword(url)
	if found {
		c.addError(at, connectorspec.PasswordInURLProblem, cmp.Or(connectorKindOrDefault(url).PasswordAdvice, advice))
	}
	return found
}

// checkConnectorInput checks the URL of an input or a table. Its messages never quote the URL, which may hold a
// password.
func (c *specChecker) checkConnectorInput(at, url string, cantFollow bool) {
	if c.rejectIfHasPassword(at, url, connectorspec.InputHasPassword) {
		return
	}

	kind := connectorKindOrDefault(url)
	var problem, advice string
	if kind.CheckInputURL != nil {
		problem, advice = kind.CheckInputURL(url)
	}

	switch {
	case kind.IsWriteOnly:
		c.addError(at, "is in "+kind.Name+", which can only be written", "choose another input")
	case problem != "":
		c.addError(at, problem, advice)
	case cantFollow:
		c.addError(at, "is in "+kind.Name+", which a stream can't read", "use --incremental in place of --follow, as from cron; "+
			"to join the table, save it to a file with a second job: a stream reloads a joined file when it changes")
	}
}

// checkConnectors runs the checks of the connectors of a job's source and sink. It skips a connector whose driver the
// binary lacks, because a program with a small worker may submit jobs that other workers run.
func (c *specChecker) checkConnectors(spec *pb.JobSpec) {
	to := spec.GetSink()

	var outputs []fieldPresence
	for _, field := range connectorspec.OutputFields {
		outputs = append(outputs, fieldPresence{"sink." + string(field.Name()), to.ProtoReflect().Has(field)})
	}
	c.checkMutuallyExclusive("keep one", outputs...)

	if rejected := c.rejectIfHasPassword("sink.url.url", to.GetUrl().GetUrl(), connectorspec.HasPassword); rejected {
		return
	}
	if !connectorspec.HasRegisteredKinds() {
		return // this is a client, which leaves the remaining checks to the server
	}

	sourceKind := connectorspec.KindForSource(spec.GetSource())
	sinkKind := connectorspec.KindForSink(to)
	at := "sink." + string(connectorspec.SinkFieldName(to))
	if to.GetUrl() != nil {
		at += ".url"
	}
	switch urlKind := connectorspec.KindForURL(to.GetUrl().GetUrl()); {
	case sinkKind == nil && urlKind != nil: // the URL's connector must be configured through its own message
		c.addError(at, "is in "+urlKind.Name, "use sink."+string(urlKind.ProtoFieldName)+" in place of sink.url")
	case sinkKind == nil && to.GetUrl() != nil:
		c.addError(at, "has a scheme that no connector of this binary has", "check its spelling; files go to sink.files")
	case sinkKind != nil && sinkKind.OutputTraits == nil:
		c.addError(at, "is in "+sinkKind.Name+", which can only be read", "choose another output")
	}

	// If the source and the sink have the same connector, its check runs only once.
	for _, kind := range slices.Compact([]*connectorspec.Kind{sourceKind, sinkKind}) {
		if kind != nil && kind.CheckJob != nil {
			kind.CheckJob(spec, connectorspec.Checker{AddError: c.addError})
		}
	}
}
