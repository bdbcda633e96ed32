package admission

import (
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	reflectionalphapb "google.golang.org/grpc/reflection/grpc_reflection_v1alpha"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// roles lists the roles that may call each method. It applies only with TLS.
var roles = table(
	service{pb.JobService_ServiceDesc, users},
	service{workpb.PlanService_ServiceDesc, users},
	service{pb.InspectService_ServiceDesc, users},
	service{pb.FleetService_ServiceDesc, []identity.Role{identity.Operator}},
	service{workpb.WorkerService_ServiceDesc, []identity.Role{identity.Worker}},
	service{workpb.StoreService_ServiceDesc, []identity.Role{identity.Worker}},
	service{workpb.RelayService_ServiceDesc, []identity.Role{identity.Worker}},
	service{pb.IdentityService_ServiceDesc, []identity.Role{identity.Newcomer, identity.Client, identity.Operator, identity.Worker}},
	service{healthpb.Health_ServiceDesc, all},
	service{reflectionpb.ServerReflection_ServiceDesc, users},
	service{reflectionalphapb.ServerReflection_ServiceDesc, users},
)

// Common sets of roles.
var (
	users = []identity.Role{identity.Client, identity.Operator}
	all   = []identity.Role{identity.Client, identity.Operator, identity.Worker, identity.Coordinator}
)

// service is a service with the roles that may call it.
type service struct {
	desc  grpc.ServiceDesc
	roles []identity.Role
}

// table returns the roles that may call each method of the services. It adds some exceptions: clients may list the
// workers and read objects, and coordinators may ask each other for their state, as a leader does before it hands
// over.
func table(services ...service) map[string][]identity.Role {
	byMethod := make(map[string][]identity.Role)
	for _, s := range services {
		for _, method := range s.desc.Methods {
			byMethod["/"+s.desc.ServiceName+"/"+method.MethodName] = s.roles
		}
		for _, stream := range s.desc.Streams {
			byMethod["/"+s.desc.ServiceName+"/"+stream.StreamName] = s.roles
		}
	}
	byMethod[workpb.StoreService_ReadObject_FullMethodName] = []identity.Role{identity.Client, identity.Operator, identity.Worker}
	byMethod[pb.FleetService_ListWorkers_FullMethodName] = users
	byMethod[pb.FleetService_DescribeCoordinator_FullMethodName] = []identity.Role{identity.Operator, identity.Coordinator}
	byMethod[pb.IdentityService_CreateToken_FullMethodName] = []identity.Role{identity.Operator}
	return byMethod
}
