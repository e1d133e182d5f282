from django_pgschemas.models import TenantModel


class Customer(TenantModel):
    pass
