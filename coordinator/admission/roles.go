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

// allowedRolesByMethod lists the roles that may call each method. It applies only with TLS.
var allowedRolesByMethod = buildRoleTable(
	serviceRoles{pb.JobService_ServiceDesc, userRoles},
	serviceRoles{workpb.PlanService_ServiceDesc, userRoles},
	serviceRoles{pb.InspectService_ServiceDesc, userRoles},
	serviceRoles{pb.FleetService_ServiceDesc, []identity.Role{identity.Operator}},
	serviceRoles{workpb.WorkerService_ServiceDesc, []identity.Role{identity.Worker}},
	serviceRoles{workpb.FunctionService_ServiceDesc, []identity.Role{identity.Worker}},
	serviceRoles{workpb.StoreService_ServiceDesc, []identity.Role{identity.Worker}},
	serviceRoles{workpb.RelayService_ServiceDesc, []identity.Role{identity.Worker}},
	serviceRoles{workpb.StreamService_ServiceDesc, []identity.Role{identity.Worker}},
	serviceRoles{pb.IdentityService_ServiceDesc, []identity.Role{identity.Newcomer, identity.Client, identity.Operator, identity.Worker}},
	serviceRoles{healthpb.Health_ServiceDesc, healthCheckRoles},
	serviceRoles{reflectionpb.ServerReflection_ServiceDesc, userRoles},
	serviceRoles{reflectionalphapb.ServerReflection_ServiceDesc, userRoles},
)

// Common sets of roles.
var (
	userRoles        = []identity.Role{identity.Client, identity.Operator}
	healthCheckRoles = []identity.Role{identity.Client, identity.Operator, identity.Worker, identity.Coordinator}
)

// serviceRoles is a service with the roles that may call it.
type serviceRoles struct {
	desc         grpc.ServiceDesc
	allowedRoles []identity.Role
}

// buildRoleTable returns the roles that may call each method of the services. It adds some exceptions: clients may list
// the workers and read objects, and coordinators may ask each other for their state, as a leader does before it hands
// over.
func buildRoleTable(services ...serviceRoles) map[string][]identity.Role {
	byMethod := make(map[string][]identity.Role)
	for _, s := range services {
		for _, method := range s.desc.Methods {
			byMethod["/"+s.desc.ServiceName+"/"+method.MethodName] = s.allowedRoles
		}
		for _, stream := range s.desc.Streams {
			byMethod["/"+s.desc.ServiceName+"/"+stream.StreamName] = s.allowedRoles
		}
	}

	byMethod[workpb.StoreService_ReadObject_FullMethodName] = []identity.Role{identity.Client, identity.Operator, identity.Worker}
	byMethod[pb.FleetService_ListWorkers_FullMethodName] = userRoles
	byMethod[pb.FleetService_DescribeCoordinator_FullMethodName] = []identity.Role{identity.Operator, identity.Coordinator}
	byMethod[pb.IdentityService_CreateToken_FullMethodName] = []identity.Role{identity.Operator}
	return byMethod
}
