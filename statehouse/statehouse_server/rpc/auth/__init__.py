"""Authentication, role-based access control (RBAC) and quotas."""
